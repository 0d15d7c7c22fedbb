//! A node of the bank, and its client. `rivven-cluster init` or `join` creates the directory of a node.

use std::fmt::Display;
use std::io::Write as _;
use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use rivven_cluster::config::NodeFile;
use rivven_cluster::quic::Environment;
use rivven_cluster::state_machine::{DatabaseResult, Stored};
use rivven_cluster::{Client, ClientConfig, RaftNode};
use rivven_sqlite::api::{Sql, Statement, Transaction, Value};
use rivven_sqlite::bank::{self, MIGRATIONS};
use rivven_sqlite::migration::MigrationError;
use rivven_sqlite::store::{FILE, Store};
use rusqlite::Connection;
use tokio::signal::unix::{SignalKind, signal};

const USAGE: &str = "usage: rivven-sqlite DIR COMMAND
  run [SCHEMA]                          runs the node, as a binary that knows the schema up to this version
  transfer FROM TO AMOUNT               moves money
  execute SQL...                        applies the statements as one transaction
  query SQL                             prints the rows of a SELECT
while the node is stopped: backup FILE | restore FILE | verify | compact";
/// Size of the journal. It is part of the file, and so of each copy.
const JOURNAL_BYTES: u64 = 256 * 1024 * 1024;
/// Timeout of a call. It exceeds the deadline of a query.
const TIMEOUT: Duration = Duration::from_secs(70);

/// Opens the database. The lock keeps a second process from writing to it, which SQLite would allow.
fn open(directory: &Path, migrations: &'static [&str]) -> DatabaseResult<(Store, std::fs::File)> {
    let path = directory.join(FILE);
    let lock = std::fs::File::create(path.with_extension("lock"))?;
    lock.try_lock().map_err(|_| format!("{} is in use; stop its node first", path.display()))?;
    Stored::prepare_directory(directory)?;
    match Store::open(path.clone(), migrations) {
        Ok(store) => Ok((store, lock)),
        Err(error) if error.is::<MigrationError>() => Err(error),
        Err(error) => Err(unusable(&path, error).into()),
    }
}

fn state_in(directory: &Path, store: Store) -> DatabaseResult<Stored> {
    Ok(Stored::open(store)?.directory(directory).journal_bytes(JOURNAL_BYTES))
}

fn open_checked(directory: &Path) -> DatabaseResult<(Stored, std::fs::File)> {
    let (store, lock) = open(directory, MIGRATIONS)?;
    let path = directory.join(FILE);
    check_integrity(&path).map_err(|error| unusable(&path, error))?;
    Ok((state_in(directory, store)?, lock))
}

fn unusable(path: &Path, error: impl Display) -> String {
    format!(
        "{}: {error}; fix the disk, or delete {FILE}* if another node or a backup has the state",
        path.display()
    )
}

/// Checks the tables and the indexes, because a copy of the file would carry their damage along.
fn check_integrity(path: &Path) -> DatabaseResult<()> {
    let found: String =
        Connection::open(path)?.query_row("PRAGMA integrity_check(1)", [], |row| row.get(0))?;
    if found == "ok" { Ok(()) } else { Err(found.into()) }
}

fn check_backup(path: &Path) -> DatabaseResult<()> {
    Ok(check_integrity(path).map_err(|error| format!("the backup is damaged: {error}"))?)
}

async fn run(file: &NodeFile, directory: &Path, schema: usize) -> DatabaseResult<String> {
    if !(1..=MIGRATIONS.len()).contains(&schema) {
        return Err(format!("the schema has the versions 1 to {}", MIGRATIONS.len()).into());
    }
    let migrations = &MIGRATIONS[..schema];
    let mut terminate = signal(SignalKind::terminate())?;
    let (store, _lock) = open(directory, migrations)?;
    let node = RaftNode::from_file(&file.path, state_in(directory, store)?).await?;
    tokio::select! {
        stopped = node.stopped() => stopped?,
        _ = terminate.recv() => node.shutdown().await?,
    }
    Ok(String::new())
}

fn client(file: &NodeFile) -> DatabaseResult<Client> {
    let credentials = file.settings.credentials(&file.path, &file.runnable.tls.files())?;
    let addresses = [file.runnable.advertise_address.clone()].into_iter().chain(file.settings.peers.clone());
    let config = ClientConfig { addresses: addresses.collect(), timeout: TIMEOUT };
    Ok(Client::open(&Environment::for_client()?, &credentials, config)?)
}

/// Applies a transaction exactly once, because the client repeats it within a session.
async fn execute(file: &NodeFile, transaction: &Transaction) -> DatabaseResult<String> {
    let session = client(file)?.open_session(TIMEOUT).await?;
    Ok(table(&session.database::<Sql>().apply(transaction).await??))
}

fn table(rows: &[Vec<Value>]) -> String {
    let cell = |value: &Value| match value {
        Value::Null => "NULL".to_owned(),
        Value::Integer(number) => number.to_string(),
        Value::Real(number) => number.to_string(),
        Value::Text(text) => format!("{:?}", String::from_utf8_lossy(text)),
        Value::Blob(bytes) => format!("{bytes:?}"),
    };
    rows.iter().map(|row| row.iter().map(cell).collect::<Vec<_>>().join("\t") + "\n").collect()
}

async fn carry_out(arguments: &[&str]) -> DatabaseResult<String> {
    let [directory, command, rest @ ..] = arguments else { return Err(USAGE.into()) };
    let directory = Path::new(directory);
    let file = NodeFile::read(&directory.join("node.yaml"))?;
    let number = |text: &str| text.parse::<u64>().map_err(|_| format!("{text:?} is not a whole number"));
    Ok(match (*command, rest) {
        ("run", []) => run(&file, directory, MIGRATIONS.len()).await?,
        ("run", [schema]) => run(&file, directory, number(schema)?.try_into()?).await?,
        ("transfer", [from, to, amount]) => {
            execute(&file, &bank::transfer(number(from)?, number(to)?, number(amount)?)).await?
        }
        ("execute", [_, ..]) => {
            let statements = rest.iter().map(|sql| Statement::new(sql, [])).collect();
            execute(&file, &Transaction { schema: 1, statements }).await?
        }
        ("query", [sql]) => table(&client(&file)?.database::<Sql>().query(&Statement::new(sql, [])).await??),
        ("backup", [to]) => {
            let (state, _lock) = open_checked(directory)?;
            format!("saved up to index {}\n", file.back_up(state, to.as_ref())?.last)
        }
        ("restore", [from]) => {
            file.begin_restore()?;
            let (mut store, _lock) = open(directory, MIGRATIONS)?;
            store.check_file = check_backup;
            let last = file.restore(state_in(directory, store)?, from.as_ref())?.last;
            format!("restored up to index {last}\n")
        }
        ("verify", []) => {
            let (state, _lock) = open_checked(directory)?;
            let index = state.last_index();
            format!("read {} bytes of rows, up to index {index}\n", file.verify_database(state)?)
        }
        ("compact", []) => {
            let (store, _lock) = open(directory, MIGRATIONS)?;
            drop(store);
            let needs = "nothing is lost, but it needs room for all rows, both here and in TMPDIR";
            let compacted = Connection::open(directory.join(FILE))?.execute_batch("VACUUM");
            compacted.map_err(|error| format!("cannot compact {FILE}: {error}; {needs}"))?;
            String::new()
        }
        _ => return Err(USAGE.into()),
    })
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> ExitCode {
    tracing_subscriber::fmt().with_writer(std::io::stderr).init();
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let output = carry_out(&arguments.iter().map(String::as_str).collect::<Vec<_>>()).await;
    match output.and_then(|text| Ok(std::io::stdout().write_all(text.as_bytes())?)) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("error: {error}");
            ExitCode::FAILURE
        }
    }
}
