//! The bank as three processes, which SIGKILL ends while clients move money.

mod cluster;

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::process::Command;
use std::time::Duration;

use rivven_cluster::config::NodeFile;
use rivven_cluster::rng::Seed;
use rivven_cluster::state_machine::{DatabaseResult, Stored};
use rivven_sim::storage::block_device::Device;
use rivven_sqlite::bank::MIGRATIONS;
use rivven_sqlite::store::{FILE, Store};

use self::cluster::{Cluster, Tellers, fill};

/// A cluster takes any port that is free, even that of another cluster's killed node.
static PORTS: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());

/// Each round kills one node, or all of them. A single node sometimes loses its database, and is killed again while it fetches
/// one. From round 10 on, nodes return with the second version of the schema.
#[tokio::test]
async fn bank_keeps_its_sum_through_fifty_rounds_of_sigkill() -> DatabaseResult<()> {
    let _ports = PORTS.lock().await;
    let mut cluster = Cluster::start(1).await?;
    let mut choices = Seed::new(1).stream("kills", 0);
    let client = cluster.client(&[1, 2, 3])?;
    let tellers = Tellers::start(&client, 16, Some(Duration::from_millis(20))).await?;
    for round in 1..=50 {
        let schema = if round < 10 { 1 } else { 2 };
        let node = 1 + choices.below(3);
        let victims = if round % 7 == 0 { 1..=3 } else { node..=node };
        victims.clone().try_for_each(|node| cluster.kill(node))?;
        if round > 15 && round % 7 == 3 {
            std::fs::remove_file(cluster.directory(node).join(FILE))?;
            cluster.run(node, schema)?;
            cluster
                .wait_until(node, |health| {
                    health.ready.is_ok() || health.state_bytes_fetched > Some(20 << 20)
                })
                .await?;
            cluster.kill(node)?;
        } else if round == 15 {
            fill(&client, 32).await?;
        }
        victims.into_iter().try_for_each(|node| cluster.run(node, schema))?;
        for node in 1..=3 {
            cluster.wait_until(node, |health| health.ready.is_ok()).await?;
        }
    }
    let tally = tellers.stop().await?;
    println!("{tally:?}");
    assert!(tally.transfers > 100);
    for node in 1..=3 {
        cluster.audit(node, tally.transfers).await?;
    }
    let members = client.cluster_health().await?.members;
    assert!(members.iter().all(|member| member.alarms.is_empty()), "{members:?}");
    Ok(())
}

#[tokio::test]
async fn damaged_backup_is_refused_before_it_replaces_the_database() -> DatabaseResult<()> {
    let _ports = PORTS.lock().await;
    let mut cluster = Cluster::start(2).await?;
    fill(&cluster.client(&[1, 2, 3])?, 1).await?;
    cluster.audit(1, 0).await?;
    (1..=3).try_for_each(|node| cluster.kill(node))?;
    let directory = cluster.directory(1);
    let path = directory.join(FILE);
    let run = |arguments: &[&str]| {
        Command::new(env!("CARGO_BIN_EXE_rivven-sqlite"))
            .current_dir(&directory)
            .arg(".")
            .args(arguments)
            .output()
    };
    assert!(run(&["backup", "intact"])?.status.success());
    let checkpoint = || Store::open(path.clone(), MIGRATIONS).map(drop);
    checkpoint()?;
    let intact = std::fs::read(&path)?;

    // The third page is the root of the accounts. As with a running cluster, nothing checks it for this backup.
    File::options().write(true).open(&path)?.write_all_at(&[0; 4096], 2 * 4096)?;
    let open = || DatabaseResult::Ok(Stored::open(Store::open(path.clone(), MIGRATIONS)?)?);
    let file = NodeFile::read(&directory.join("node.yaml"))?;
    file.back_up(open()?.directory(&directory), &directory.join("damaged"))?;
    checkpoint()?;
    std::fs::write(&path, &intact)?;
    std::fs::remove_dir_all(directory.join("data"))?;

    // With this much free space, the backup would fit only in place of the database.
    let disk = Device::default();
    disk.set_capacity(u64::try_from(intact.len())? / 2);
    let error =
        file.restore(open()?.folder(disk.files()).reserve_bytes(0), &directory.join("damaged")).unwrap_err();
    assert!(error.to_string().contains("move the database away"), "{error}");

    let error = String::from_utf8(run(&["restore", "damaged"])?.stderr)?;
    assert!(error.contains("the backup is damaged"), "{error}");
    assert!(std::fs::read(&path)? == intact && !directory.join("state.copy").exists());
    let repeated = run(&["restore", "intact"])?;
    assert!(repeated.status.success(), "{repeated:?}");
    Ok(())
}
