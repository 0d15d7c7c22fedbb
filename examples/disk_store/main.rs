//! A replicated key-value store whose data is in redb, and may be larger than memory.
//!
//! Create a directory for each node with `rivven-cluster init` or `join`, and then:
//!
//! ```text
//! disk_store DIR run                                  runs the node
//! disk_store DIR put KEY VALUE | add KEY N | get KEY  asks its cluster
//! disk_store DIR backup FILE | restore FILE | verify  while the node is stopped
//! disk_store DIR compact                              returns the space of deleted data, while the node is stopped
//! ```
//!
//! `rivven-cluster backup` backs up the running cluster, including the database.
//!
//! These commands run it as three processes:
//!
//! ```sh
//! cargo build --release --bin rivven-cluster --example disk_store
//! export PATH=$PWD/target/release:$PWD/target/release/examples:$PATH
//!
//! rivven-cluster init --cluster prod --address 127.0.0.1:9091 --folder node1   # prints a token
//! disk_store node1 run &
//! for n in 2 3; do
//!   rivven-cluster join 127.0.0.1:9091 --token TOKEN --address 127.0.0.1:909$n --folder node$n
//!   disk_store node$n run &
//! done
//!
//! disk_store node1 add cups 2
//! disk_store node3 get cups
//! ```

mod store;

use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use bytes::Bytes;
use rivven_cluster::config::NodeFile;
use rivven_cluster::driver::redb;
use rivven_cluster::quic::Environment;
use rivven_cluster::state_machine::{DatabaseResult, Stored};
use rivven_cluster::wire::codec;
use rivven_cluster::{Client, ClientConfig, RaftNode};
use tokio::signal::unix::{SignalKind, signal};

use self::store::{Command, Store};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

const USAGE: &str = "usage: disk_store DIR run | put KEY VALUE | add KEY N | get KEY | backup FILE | restore FILE | verify | compact";

/// Opens the database. redb compares its checksums only on request.
fn open(directory: &Path, checks: bool) -> DatabaseResult<Stored> {
    let path = directory.join("state.redb");
    Stored::prepare_directory(directory)?;
    let database = redb::Builder::new().set_cache_size(64 << 20).create(&path);
    let mut database = database.map_err(|error| format!("{}: {error}", path.display()))?;
    if checks && !database.check_integrity()? {
        return Err(format!("{} was damaged, and redb has rolled it back", path.display()).into());
    }
    Ok(Stored::open(Store::new(database)?)?.directory(directory))
}

async fn run(file: NodeFile, state: Stored) -> DatabaseResult<()> {
    let mut terminate = signal(SignalKind::terminate())?;
    let node = RaftNode::from_file(file.path, state).await?;
    Ok(tokio::select! {
        stopped = node.stopped() => stopped,
        _ = terminate.recv() => node.shutdown().await,
    }?)
}

fn client(file: &NodeFile) -> DatabaseResult<Client> {
    let credentials = file.settings.credentials(&file.path, &file.runnable.tls.files())?;
    let addresses = [file.runnable.advertise_address.clone()].into_iter().chain(file.settings.peers.clone());
    let config = ClientConfig { addresses: addresses.collect(), timeout: Duration::from_secs(10) };
    Ok(Client::open(&Environment::for_client()?, &credentials, config)?)
}

/// Applies a command exactly once, because the client repeats it within a session.
async fn write(file: &NodeFile, command: &Command) -> DatabaseResult<Bytes> {
    let session = client(file)?.open_session(Duration::from_secs(60)).await?;
    Ok(session.propose(codec::encode(command).into()).await?.answer)
}

async fn carry_out(arguments: &[&str]) -> DatabaseResult<Bytes> {
    let [directory, action @ ..] = arguments else { return Err(USAGE.into()) };
    let directory = Path::new(directory);
    let bytes = |text: &str| Bytes::from(text.to_owned());
    let file = NodeFile::read(&directory.join("node.yaml"))?;
    Ok(match action {
        ["run"] => run(file, open(directory, false)?).await.map(|()| "stopped".into())?,
        ["put", key, value] => write(&file, &Command::Put(bytes(key), bytes(value))).await?,
        ["add", key, amount] => write(&file, &Command::Add(bytes(key), amount.parse()?)).await?,
        ["get", key] => client(&file)?.query(bytes(key)).await?.answer,
        ["backup", to] => {
            format!("saved up to index {}", file.back_up(open(directory, true)?, to.as_ref())?.last).into()
        }
        ["restore", from] => {
            format!("restored up to index {}", file.restore(open(directory, false)?, from.as_ref())?.last)
                .into()
        }
        ["verify"] => {
            let state = open(directory, true)?;
            let index = state.last_index();
            format!("no damage found in {} bytes of rows, up to index {index}", file.verify_database(state)?)
                .into()
        }
        ["compact"] => {
            Stored::prepare_directory(directory)?;
            redb::Database::open(directory.join("state.redb"))?.compact().map(|_| "compacted".into())?
        }
        _ => return Err(USAGE.into()),
    })
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> ExitCode {
    tracing_subscriber::fmt().with_writer(std::io::stderr).init();
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    match carry_out(&arguments.iter().map(String::as_str).collect::<Vec<_>>()).await {
        Ok(answer) => println!("{}", String::from_utf8_lossy(&answer)),
        Err(error) => {
            eprintln!("error: {error}");
            return ExitCode::FAILURE;
        }
    }
    ExitCode::SUCCESS
}
