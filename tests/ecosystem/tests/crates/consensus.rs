//! openraft, through its own network trait. Each RPC is one TCP connection with JSON.

use std::collections::BTreeSet;
use std::io::{self, Cursor};
use std::sync::Arc;
use std::time::Duration;

use openraft::errors::{RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::RPCOption;
use openraft::network::v2::RaftNetworkV2;
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, VoteRequest, VoteResponse,
};
use openraft::type_config::alias::{SnapshotMetaOf, SnapshotOf, VoteOf};
use openraft::{Config, RaftNetworkFactory, Snapshot, SnapshotPolicy};
use openraft_memstore::{ClientRequest, MemStateMachine, TypeConfig, new_mem_store};
use rivven_sim::application::net::{TcpListener, TcpStream};
use rivven_sim::application::{Host, Simulation, World};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::{sleep, timeout};

use crate::{Outcome, assert_repeats};

type Raft = openraft::Raft<TypeConfig, Arc<MemStateMachine>>;

const PORT: u16 = 21001;
const TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Deserialize, Serialize)]
enum Request {
    Append(AppendEntriesRequest<TypeConfig>),
    Vote(VoteRequest<TypeConfig>),
    Snapshot(VoteOf<TypeConfig>, SnapshotMetaOf<TypeConfig>, Vec<u8>),
}

async fn send(stream: &mut TcpStream, message: impl Serialize) -> io::Result<()> {
    stream.write_all(&serde_json::to_vec(&message)?).await?;
    stream.shutdown().await
}

async fn receive<T: DeserializeOwned>(stream: &mut TcpStream) -> io::Result<T> {
    let mut bytes = Vec::new();
    stream.read_to_end(&mut bytes).await?;
    Ok(serde_json::from_slice(&bytes)?)
}

struct Network;

impl RaftNetworkFactory<TypeConfig> for Network {
    type Network = Peer;

    async fn new_client(&mut self, target: u64, (): &()) -> Peer {
        Peer(target)
    }
}

struct Peer(u64);

impl Peer {
    async fn call<T: DeserializeOwned>(&self, request: Request) -> Result<T, Unreachable<TypeConfig>> {
        let exchange = async {
            let mut stream = TcpStream::connect((format!("node{}", self.0), PORT)).await?;
            send(&mut stream, request).await?;
            receive(&mut stream).await
        };
        timeout(TIMEOUT, exchange)
            .await
            .map_err(io::Error::from)
            .flatten()
            .map_err(|error| Unreachable::new(&error))
    }
}

impl RaftNetworkV2<TypeConfig> for Peer {
    type SnapshotData = Cursor<Vec<u8>>;

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<TypeConfig>,
        _: RPCOption,
    ) -> Result<AppendEntriesResponse<TypeConfig>, RPCError<TypeConfig>> {
        Ok(self.call(Request::Append(request)).await?)
    }

    async fn vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        _: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        Ok(self.call(Request::Vote(request)).await?)
    }

    async fn full_snapshot(
        &mut self,
        vote: VoteOf<TypeConfig>,
        snapshot: SnapshotOf<TypeConfig, Self::SnapshotData>,
        _cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        _: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        Ok(self.call(Request::Snapshot(vote, snapshot.meta, snapshot.snapshot.into_inner())).await?)
    }
}

async fn answer(raft: Raft, mut stream: TcpStream) -> io::Result<()> {
    match receive(&mut stream).await? {
        Request::Append(request) => {
            send(&mut stream, raft.append_entries(request).await.map_err(io::Error::other)?).await
        }
        Request::Vote(request) => {
            send(&mut stream, raft.vote(request).await.map_err(io::Error::other)?).await
        }
        Request::Snapshot(vote, meta, data) => {
            let installed =
                raft.install_full_snapshot(vote, Snapshot { meta, snapshot: Cursor::new(data) }).await;
            send(&mut stream, installed.map_err(io::Error::other)?).await
        }
    }
}

async fn serve(raft: &Raft) -> Outcome {
    let listener = TcpListener::bind(("0.0.0.0", PORT)).await?;
    loop {
        tokio::spawn(answer(raft.clone(), listener.accept().await?.0));
    }
}

/// Each host writes new keys while it leads. In the end, all hosts must have each key that was acknowledged.
#[test]
fn openraft_keeps_its_writes() {
    assert_repeats(Simulation::new(3).sometimes("a write has timed out"), async |world: World| {
        let acknowledged = world.resource("acknowledged", BTreeSet::new());
        // The stores outlive their processes, like disks on which each write is synced.
        let stores = [(); 3].map(|()| new_mem_store());
        let machines = stores.clone().map(|(_, machine)| machine);
        let written = acknowledged.clone();
        world.start(async move |host: Host| {
            let (log, machine) = stores[usize::try_from(host.id())? - 1].clone();
            let config = Config {
                heartbeat_interval: 200,
                election_timeout_min: 600,
                election_timeout_max: 1200,
                snapshot_policy: SnapshotPolicy::LogsSinceLast(20),
                max_in_snapshot_log_to_keep: 5,
                ..Config::default()
            };
            let raft = Raft::new(host.id(), Arc::new(config.validate()?), Network, log, machine).await?;
            if host.id() == 1 && !raft.is_initialized().await? {
                raft.initialize(BTreeSet::from([1, 2, 3])).await?;
            }
            let write = async {
                loop {
                    let key = uuid::Uuid::new_v4().to_string();
                    let request = ClientRequest { client: key.clone(), serial: 0, status: String::new() };
                    match timeout(TIMEOUT, raft.client_write(request)).await {
                        Ok(Ok(_)) => _ = written.update(|keys| keys.insert(key)),
                        Ok(Err(_)) => {}
                        Err(_) => tracing::warn!("a write has timed out"),
                    }
                    sleep(Duration::from_millis(300)).await;
                }
            };
            tokio::select! {
                result = serve(&raft) => result,
                never = write => never,
            }
        });

        world.random_faults(Duration::from_secs(60)).await;
        let before = acknowledged.inspect(BTreeSet::len);
        let keys = acknowledged.wait_for(|keys| (keys.len() > before).then(|| keys.clone())).await;
        for machine in machines {
            while !keys.is_subset(&machine.get_state_machine().await.client_status.into_keys().collect()) {
                sleep(Duration::from_millis(100)).await;
            }
        }
        Ok(())
    });
}
