//! Hosts with different programs: nodes, workers, gossip members, and hosts of a plain turmoil test.

use std::collections::BTreeMap;

use rivven_cluster::swim::State;
use rivven_cluster::{KeyValue, SwimConfig};
use rivven_sim::application::{Host, Simulation, TurmoilCluster, World};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::sleep;

use super::{assert_says, key_value_node, millis, passes, seconds};

#[test]
fn client_has_the_faults_of_the_host_that_opens_it() {
    passes(1, async |world: World| {
        let writes = world.resource("writes", BTreeMap::new());
        world.start(key_value_node);
        for name in ["connected", "isolated", "isolated-with-world"] {
            let seen = writes.clone();
            let inner = world.clone();
            let host = world.host(name, async move |host: Host| {
                let client = if host.name().ends_with("world") { inner.client() } else { host.client() };
                let is_written = client.put("key", "").await.is_ok();
                seen.update(|seen| seen.insert(host.id(), is_written));
                core::future::pending().await
            });
            if name != "connected" {
                world.isolate(host);
            }
        }
        sleep(seconds(11)).await;
        writes.inspect(|writes| assert_eq!(*writes, [(2, true), (3, false), (4, false)].into()));
        Ok(())
    });
}

#[test]
fn name_of_an_existing_host_replaces_its_program() {
    passes(2, async |world: World| {
        let started = world.resource("started", Vec::new());
        for (name, program, number) in [("node2", "first", 2), ("worker", "old", 3), ("worker", "new", 3)] {
            let log = started.clone();
            let run = async move |host: Host| {
                log.update(|log| log.push(format!("{program} on {} at {}", host.name(), host.ip())));
                core::future::pending().await
            };
            assert_eq!(world.host(name, run), number);
            sleep(millis(10)).await;
        }
        world.restart(3).await;
        sleep(seconds(1)).await;
        let expected =
            ["first on node2 at 10.1.0.2", "old on worker at 10.1.0.3", "new on worker at 10.1.0.3"];
        started.inspect(|started| assert_eq!(*started, expected));
        Ok(())
    });
}

#[test]
fn wrong_use_of_a_host_is_explained() {
    let failure = |name: &'static str| {
        let result = Simulation::new(0).seeds(0..1).try_run(async move |world: World| {
            world.host(name, async |host: Host| {
                if host.name() == "client" {
                    drop(host.client());
                }
                key_value_node(host).await
            });
            sleep(seconds(1)).await;
            Ok(())
        });
        result.expect_err("it is refused")
    };
    assert_says(&failure("worker"), &["host 1 (worker) panicked", "has no node", "`Host::client`"]);
    assert_says(&failure("client"), &["a client needs a cluster"]);
    for name in ["test", "localhost", "a b", "10.1.0.1", ""] {
        assert_says(&failure(name), &["cannot name a host"]);
    }
}

#[test]
fn gossip_members_notice_a_pause_and_agree_after_any_faults() {
    let summary = Simulation::new(0).seeds(0..4).try_run(async |world: World| {
        let views = world.resource("views", BTreeMap::new());
        for name in ["a", "b", "c", "d"] {
            let views = views.clone();
            world.host(name, async move |host: Host| {
                let known_peers = vec!["a:7946".parse()?, "b:7946".parse()?];
                let config =
                    SwimConfig { bind_addr: "0.0.0.0:7946".parse()?, known_peers, ..SwimConfig::default() };
                let member = host.swim_node(config).await?;
                loop {
                    let alive =
                        member.members().await?.iter().filter(|other| other.state == State::Alive).count();
                    views.update(|views| views.insert(host.id(), alive));
                    sleep(millis(200)).await;
                }
            });
        }
        let agree_on = async |alive: usize| {
            views.update(BTreeMap::clear);
            views
                .wait_for(|views| {
                    (views.values().filter(|seen| **seen == alive).count() == alive).then_some(())
                })
                .await;
        };
        agree_on(4).await;
        world.pause(3);
        agree_on(3).await;
        world.resume(3);
        world.random_faults(seconds(20)).await;
        agree_on(4).await;
        Ok(())
    });
    assert_eq!(summary.expect("they agree").nondeterminism(), None);
}

/// Runs a TCP service with a node on each turmoil host, and restarts all of them twice. Returns the simulated time.
fn count_in_turmoil() -> turmoil::Result<std::time::Duration> {
    const HOSTS: [&str; 3] = ["a", "b", "c"];
    let mut sim = turmoil::Builder::new().rng_seed(1).simulation_duration(seconds(120)).build();
    let cluster = TurmoilCluster::new(1, HOSTS).configure(|config| config.limits.snapshot_entries = 3);
    for name in HOSTS {
        let cluster = cluster.clone();
        sim.host(name, move || {
            let cluster = cluster.clone();
            async move {
                let node = cluster.node(name, KeyValue::default()).await?;
                cluster.node(name, KeyValue::default()).await.expect_err("it still runs");
                let listener = turmoil::net::TcpListener::bind("0.0.0.0:80").await?;
                loop {
                    let (mut stream, _) = listener.accept().await?;
                    stream.write_u8(node.client().get("round").await?.map_or(0, |value| value[0])).await?;
                }
            }
        });
    }
    for round in 0..3 {
        let cluster = cluster.clone();
        let name = format!("user{round}");
        sim.client(name.clone(), async move {
            sleep(seconds(3)).await;
            assert_eq!(turmoil::net::TcpStream::connect("b:80").await?.read_u8().await?, round);
            let client = cluster.client(&name)?;
            client.put("round", vec![round + 1]).await?;
            turmoil::partition("a", "b");
            turmoil::partition("a", "c");
            turmoil::partition("b", "c");
            client.with_timeout(seconds(2)).put("other", "").await.expect_err("there is no quorum");
            for (one, other) in [("a", "b"), ("a", "c"), ("b", "c")] {
                turmoil::repair(one, other);
            }
            Ok(())
        });
        sim.run()?;
        for name in HOSTS {
            sim.bounce(name);
        }
    }
    Ok(sim.elapsed())
}

#[test]
fn nodes_in_a_turmoil_test_obey_its_partitions_survive_a_bounce_and_repeat() -> turmoil::Result {
    assert_eq!(count_in_turmoil()?, count_in_turmoil()?);
    Ok(())
}
