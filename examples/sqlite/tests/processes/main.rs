//! The bank as three processes, which SIGKILL ends while clients move money.

mod cluster;

use std::time::Duration;

use rivven_cluster::rng::Seed;
use rivven_cluster::state_machine::DatabaseResult;
use rivven_sqlite::store::FILE;

use self::cluster::{Cluster, Tellers, fill};

/// Each round kills one node, or all of them. A single node sometimes loses its database, and is killed again while it fetches
/// one. From round 10 on, nodes return with the second version of the schema.
#[tokio::test]
async fn bank_keeps_its_sum_through_fifty_rounds_of_sigkill() -> DatabaseResult<()> {
    let (mut cluster, mut choices) = (Cluster::start(1).await?, Seed::new(1).stream("kills", 0));
    let client = cluster.client(&[1, 2, 3])?;
    let tellers = Tellers::start(&client, 16, Some(Duration::from_millis(20))).await?;
    for round in 1..=50 {
        let (schema, node) = (if round < 10 { 1 } else { 2 }, 1 + choices.below(3));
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
