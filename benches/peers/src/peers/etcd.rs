//! etcd with its defaults: a write is synced on a quorum, and a read is linearizable. The clients connect to the leader.

use std::net::SocketAddr;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context, Result, bail};
use http::uri::PathAndQuery;
use tokio::process::Command;
use tonic::client::Grpc;
use tonic::transport::Channel;
use tonic_prost::ProstCodec;

use super::etcd_api::{PutRequest, RangeRequest, RangeResponse, RequestOp, StatusResponse, TxnRequest};
use crate::cluster::{Cluster, Node};
use crate::load::{self, Connection};
use crate::workload::{key_name, random_value};

pub const LAUNCHERS: &[&str] = &["etcd"];
pub const HOW_TO_INSTALL: &str = "`apt install etcd-server`, `brew install etcd`, \
    or put `etcd` from https://github.com/etcd-io/etcd/releases in PATH";

pub fn command(launcher: &Path, node: &Node, nodes: &[Node]) -> Command {
    let members: Vec<String> =
        nodes.iter().map(|node| format!("node-{}=http://{}", node.id, node.replication_address)).collect();
    let mut command = Command::new(launcher);
    command.arg("--data-dir").arg(node.directory.join("data"));
    command.args([
        format!("--name=node-{}", node.id),
        format!("--listen-client-urls=http://{}", node.client_address),
        format!("--advertise-client-urls=http://{}", node.client_address),
        format!("--listen-peer-urls=http://{}", node.replication_address),
        format!("--initial-advertise-peer-urls=http://{}", node.replication_address),
        format!("--initial-cluster={}", members.join(",")),
    ]);
    // etcd keeps every revision, so a long run would exceed the default quota of 2 GiB.
    command.args(["--quota-backend-bytes=8589934592", "--logger=zap", "--log-level=error"]);
    command
}

/// Waits for a leader, creates the keys, and returns the version.
pub async fn prepare(cluster: &mut Cluster) -> Result<String> {
    let client = Client::connect(cluster.wait_until(find_leader).await?).await?;
    load::preload(async |keys| client.create(keys).await).await?;
    Ok(client.status().await?.version)
}

pub async fn connect(nodes: &[Node], count: usize) -> Result<Vec<Arc<Client>>> {
    let leader = find_leader(nodes).await?;
    let mut clients = Vec::new();
    for _ in 0..count {
        clients.push(Arc::new(Client::connect(leader).await?));
    }
    Ok(clients)
}

async fn find_leader(nodes: &[Node]) -> Result<SocketAddr> {
    for node in nodes {
        let status = Client::connect(node.client_address).await?.status().await?;
        if status.header.is_some_and(|header| header.member_id == status.leader) {
            return Ok(node.client_address);
        }
    }
    bail!("there is no leader")
}

pub struct Client(Grpc<Channel>);

impl Client {
    async fn connect(address: SocketAddr) -> Result<Client> {
        Ok(Client(Grpc::new(Channel::from_shared(format!("http://{address}"))?.connect().await?)))
    }

    async fn status(&self) -> Result<StatusResponse> {
        self.call("/etcdserverpb.Maintenance/Status", ()).await
    }

    async fn create(&self, keys: Range<u32>) -> Result<()> {
        let put =
            |key| RequestOp { request_put: Some(PutRequest { key: key_name(key), value: random_value() }) };
        self.call("/etcdserverpb.KV/Txn", TxnRequest { success: keys.map(put).collect() }).await
    }

    /// Calls a method. The message `()` has no fields, and ignores those of a response.
    async fn call<Request, Response>(&self, method: &'static str, request: Request) -> Result<Response>
    where
        Request: prost::Message + 'static,
        Response: prost::Message + Default + 'static,
    {
        let mut grpc = self.0.clone();
        grpc.ready().await?;
        let path = PathAndQuery::from_static(method);
        Ok(grpc.unary(tonic::Request::new(request), path, ProstCodec::default()).await?.into_inner())
    }
}

impl Connection for Client {
    async fn write(&self, key: u32, value: Vec<u8>) -> Result<()> {
        self.call("/etcdserverpb.KV/Put", PutRequest { key: key_name(key), value }).await
    }

    async fn read(&self, key: u32) -> Result<Vec<u8>> {
        let request = RangeRequest { key: key_name(key) };
        let mut response: RangeResponse = self.call("/etcdserverpb.KV/Range", request).await?;
        Ok(response.kvs.pop().context("a key is missing")?.value)
    }
}
