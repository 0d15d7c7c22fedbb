//! Tests of the client against nodes with scripted replies.

mod records;
mod requests;
pub(crate) mod script;

use super::*;
use crate::driver::{Inbound, inbox};
use crate::node::{Caller, Rejection};
use crate::quic::{Authority, Environment, Identity};

#[tokio::test]
async fn requests_to_the_in_process_node_are_bounded() {
    let identity = Identity { caller: Caller::Client, cluster: "demo".parse().unwrap() };
    let credentials = Authority::generate("demo").unwrap().issue(identity).unwrap();
    let address: PeerName = "node1:9093".parse().unwrap();
    let config = ClientConfig { addresses: vec![address.clone()], timeout: Duration::from_secs(60) };
    let client = Client::open(&Environment::for_client().unwrap(), &credentials, config).unwrap();
    let (handle, mut inbox) = inbox();
    client.attach(address, handle);
    let put = |_| {
        let client = client.clone();
        tokio::spawn(async move { client.put("key", "value").await })
    };
    let puts: Vec<_> = (0..LOCAL_REQUESTS_MAX * 2).map(put).collect();
    assert!(matches!(inbox.recv().await, Some(Inbound::Input(_))), "it announces its sender");
    let mut unanswered = Vec::new();
    for _ in 0..LOCAL_REQUESTS_MAX {
        unanswered.extend(inbox.recv().await);
    }
    tokio::task::yield_now().await;
    assert!(inbox.try_recv().is_err(), "the others wait");
    let Some(Inbound::Request { reply_to, .. }) = unanswered.pop() else { panic!("a request") };
    reply_to(Reply::Rejected(Rejection::Empty));
    assert!(inbox.recv().await.is_some(), "the next one");
    for join_handle in puts.iter() {
        join_handle.abort();
    }
}
