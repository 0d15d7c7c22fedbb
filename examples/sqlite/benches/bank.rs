//! The bank as three processes: its write rate beside a plain SQLite, and its behavior with a large state.
//!
//! `cargo bench -- write` takes a minute. `cargo bench -- large 2048` fills that many MiB, and needs five times as much in `TMPDIR`.

#[path = "../tests/processes/cluster.rs"]
mod cluster;

use std::time::{Duration, Instant};

use rivven_cluster::Client;
use rivven_cluster::id::NodeId;
use rivven_cluster::raft::Step;
use rivven_cluster::rng::Seed;
use rivven_cluster::state_machine::DatabaseResult as Result;
use rivven_sqlite::api::{Sql, Statement, Value};
use rivven_sqlite::bank::MIGRATIONS;
use rusqlite::{Connection, params_from_iter};
use tokio::time::sleep;

use self::cluster::{Cluster, Tellers, draw_transfer, fill};

const TURN: Duration = Duration::from_secs(5);
/// The time of the slow query is only estimated, and should exceed 30 s.
const SLOW_QUERY: Duration = Duration::from_secs(36);

/// Returns the transfers per second of one SQLite that syncs each of them. It has one writer at a time, so more clients would only wait.
fn unreplicated() -> Result<f64> {
    let directory = tempfile::tempdir()?;
    let mut connection = Connection::open(directory.path().join("plain.db"))?;
    connection
        .execute_batch("PRAGMA journal_mode = WAL; PRAGMA synchronous = FULL; PRAGMA foreign_keys = ON")?;
    connection.execute_batch(&MIGRATIONS.concat())?;
    let mut choices = Seed::new(0).stream("transfers", 0);
    let began = Instant::now();
    let mut count = 0.0;
    while began.elapsed() < TURN {
        let transaction = connection.transaction()?;
        for statement in draw_transfer(&mut choices).statements {
            transaction.prepare_cached(&statement.sql)?.execute(params_from_iter(statement.parameters))?;
        }
        transaction.commit()?;
        count += 1.0;
    }
    Ok(count / began.elapsed().as_secs_f64())
}

async fn replicated() -> Result<f64> {
    let cluster = Cluster::start(2).await?;
    let tellers = Tellers::start(&cluster.client(&[1, 2, 3])?, 256, None).await?;
    let began = Instant::now();
    sleep(TURN).await;
    let tally = tellers.stop().await?;
    let took = began.elapsed();
    cluster.audit(1, tally.transfers).await?;
    Ok(tally.transfers as f64 / took.as_secs_f64())
}

async fn write() -> Result<()> {
    for _ in 0..5 {
        let plain = unreplicated()?;
        let ours = replicated().await?;
        println!(
            "transfers per second: {ours:.0} replicated, {plain:.0} unreplicated, ratio {:.2}",
            ours / plain
        );
    }
    Ok(())
}

/// Returns how long a node takes to count to a number in SQL.
async fn count_to(client: &Client, number: i64) -> Result<Duration> {
    let sql = "WITH RECURSIVE n (i) AS (VALUES (1) UNION ALL SELECT i + 1 FROM n WHERE i < ?)
               SELECT count(*), (SELECT sum(balance) FROM accounts) FROM n";
    let began = Instant::now();
    client.database::<Sql>().query(&Statement::new(sql, [Value::Integer(number)])).await??;
    Ok(began.elapsed())
}

/// Runs a slow query on the leader, beside short ones and writes. Returns the number of transfers.
async fn slow_query(cluster: &Cluster, leader: u64) -> Result<u64> {
    let client = cluster.client(&[leader])?;
    let other = cluster.client(&[leader])?;
    let number = 1e7 * SLOW_QUERY.div_duration_f64(count_to(&client, 10_000_000).await?);
    let tellers = write_steadily(&client).await?;
    let slow = tokio::spawn(async move {
        let took = count_to(&other, number as i64).await;
        // SQLite checkpoints what the query has retained.
        sleep(TURN).await;
        took
    });
    let mut slowest = Duration::ZERO;
    while !slow.is_finished() {
        slowest = slowest.max(count_to(&client, 1).await?);
        sleep(Duration::from_millis(50)).await;
    }
    let took = slow.await??;
    let tally = tellers.stop().await?;
    println!("beside a query of {took:.1?}, the slowest query took {slowest:.0?}; writes: {tally:.0?}");
    Ok(tally.transfers)
}

/// Starts 2,000 transfers a second.
async fn write_steadily(client: &Client) -> Result<Tellers> {
    Tellers::start(client, 100, Some(Duration::from_millis(50))).await
}

fn measure_and_kill(cluster: &mut Cluster, node: u64) -> Result<()> {
    let status = std::fs::read_to_string(format!("/proc/{}/status", cluster.processes[&node].id()))?;
    let peak = status.lines().find_map(|line| line.strip_prefix("VmHWM:")?.split_whitespace().next());
    println!("node {node} is killed: peak RSS {} MiB", peak.ok_or("no peak")?.parse::<u64>()? >> 10);
    cluster.kill(node)
}

async fn large(mebibytes: u64) -> Result<()> {
    let mut cluster = Cluster::start(2).await?;
    let began = Instant::now();
    let client = cluster.client(&[1, 2, 3])?;
    fill(&client, mebibytes).await?;
    println!("{mebibytes} MiB are written after {:.0?}", began.elapsed());
    let leader = client.members().await?.leader.ok_or("no leader")?.value();
    let earlier = slow_query(&cluster, leader).await?;

    let follower = leader % 3 + 1;
    let tellers = write_steadily(&client).await?;
    measure_and_kill(&mut cluster, follower)?;
    std::fs::remove_dir_all(cluster.directory(follower))?;
    client.change_members(vec![Step::Remove(NodeId::new(follower).ok_or("no node")?)]).await?;
    let began = Instant::now();
    cluster.run(4, 2)?;
    cluster.wait_until(4, |health| health.state_bytes_fetched > Some(mebibytes << 19)).await?;
    measure_and_kill(&mut cluster, 4)?;
    cluster.run(4, 2)?;
    cluster.wait_until(4, |health| health.ready.is_ok()).await?;
    let sent = cluster.wait_until(leader, |_| true).await?.state_bytes_sent >> 20;
    let tally = tellers.stop().await?;
    println!(
        "node 4 is a voter after {:.0?}, and the leader has sent {sent} MiB; writes: {tally:.0?}",
        began.elapsed()
    );
    cluster.audit(4, earlier + tally.transfers).await?;
    (1..=4).filter(|node| *node != follower).try_for_each(|node| measure_and_kill(&mut cluster, node))
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    let arguments: Vec<String> = std::env::args().skip(1).filter(|argument| argument != "--bench").collect();
    match &arguments.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        [] | ["write"] => write().await,
        ["large", mebibytes] => large(mebibytes.parse()?).await,
        _ => Err("usage: cargo bench -- write | large MEBIBYTES".into()),
    }
}
