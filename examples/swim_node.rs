//! A standalone SWIM member over QUIC. It prints the member list after each membership event.

use std::path::Path;

use rivven_cluster::proto::swim::Event;
use rivven_cluster::quic::Credentials;
use rivven_cluster::{SwimConfig, SwimNode};

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [directory, id, address, peers @ ..] = arguments.as_slice() else {
        return Err("usage: swim_node CERTIFICATE_DIRECTORY ID IP:PORT [PEER]...".into());
    };
    let file = |name: &str| Path::new(directory).join(name);
    let certificate = file(&format!("node-{id}.pem"));
    let key = file(&format!("node-{id}.key"));
    let node = SwimNode::new(SwimConfig {
        cluster: "demo".to_owned(),
        // The certificate contains the member's ID. All members need certificates from the same CA.
        credentials: Some(Credentials::read(&file("ca.pem"), &certificate, &key)?),
        bind_addr: address.parse()?,
        known_peers: peers.iter().map(|peer| peer.parse()).collect::<Result<_, _>>()?,
        ..SwimConfig::default()
    })
    .await?;

    let mut events = node.events();
    loop {
        for member in node.members().await? {
            println!("member {} at {} is {:?}", member.record.id, member.record.address, member.state);
        }
        // A subscriber that falls behind gets `Lagged`. Reading the list again covers the missed events.
        match events.recv().await {
            Ok(Event::DialFailed(address, why)) => eprintln!("cannot connect to {address}: {why}"),
            Ok(event) => println!("{event:?}"),
            Err(lagged) => println!("{lagged}"),
        }
    }
}
