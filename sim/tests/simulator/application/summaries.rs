//! What a pass says, and the passes that would have tested nothing.

use rivven_cluster::state_machine::Context;
use rivven_cluster::{KeyValue, RaftNode, Replicated, Typed};
use rivven_sim::application::{Host, Simulation, World};
use serde::{Deserialize, Serialize};
use tokio::time::sleep;
use tracing::Instrument as _;

use super::{Outcome, assert_says, millis, passes, seconds};

/// A program calls a resource, which it cannot reach for three seconds.
async fn calls(world: World) -> Outcome {
    let database = world.resource("database", ());
    world.start(async move |_: Host| {
        loop {
            database.call(|()| ()).await?;
            tracing::debug!(attempt = 1, "is answered");
            sleep(seconds(1)).await;
        }
    });
    sleep(millis(500)).await;
    world.isolate(1);
    sleep(seconds(3)).await;
    world.heal();
    sleep(seconds(2)).await;
    Ok(())
}

#[test]
fn pass_says_what_it_has_tested() {
    let simulation =
        Simulation::new(1).seeds(0..2).sometimes("answered attempt=1").sometimes("has not answered");
    let summary = simulation.try_run(calls).expect("it passes");
    let parts = [
        "2 seeds passed, 11 s simulated; 2 of 2 faults had an effect, for up to 3 s; 2 restarts; 2 of ",
        " calls unanswered; \"answered attempt=1\" in 2 seeds; \"has not answered\" in 2 seeds",
    ];
    assert_says(&summary, &parts);
}

#[test]
fn situation_that_no_seed_reaches_fails_the_test() {
    let failure = Simulation::new(1).seeds(0..2).sometimes("is answered").sometimes("starts").try_run(calls);
    assert_says(
        &failure.expect_err("only the simulator says that"),
        &["no seed has an event that contains \"starts\", so"],
    );
}

#[test]
fn program_that_never_starts_fails_the_test() {
    let failure = Simulation::new(3).try_run(async |world: World| {
        world.start(async |_: Host| {
            Ok(RaftNode::from_file("missing.yaml", KeyValue::default()).await?.stopped().await?)
        });
        world.random_faults(seconds(10)).await;
        Ok(())
    });
    assert_says(
        &failure.expect_err("there is no file"),
        &["the program of host 1 has never started", "missing.yaml"],
    );

    let failure = Simulation::new(1).try_run(async |world: World| {
        world.start(async |_: Host| Ok(()));
        Ok(())
    });
    assert_says(&failure.expect_err("no time passes"), &["before its program has started", "Let time pass"]);

    let failure = Simulation::new(1).try_run(async |world: World| {
        world.host("worker", async |_: Host| Ok(()));
        sleep(seconds(1)).await;
        Ok(())
    });
    assert_says(&failure.expect_err("no node runs"), &["Call `World::start`"]);
}

#[test]
fn error_after_a_pause_or_beside_a_stopped_host_is_no_failure_to_start() {
    for is_paused in [false, true] {
        passes(2, async move |world: World| {
            world.start(async |_: Host| {
                sleep(millis(500)).await;
                Err("the lease is lost".into())
            });
            sleep(millis(100)).await;
            if is_paused {
                for host in [1, 2] {
                    world.pause(host);
                }
                sleep(seconds(15)).await;
                for host in [1, 2] {
                    world.resume(host);
                }
            } else {
                world.stop(2).await;
            }
            sleep(millis(450)).await;
            Ok(())
        });
    }
}

#[test]
#[expect(clippy::disallowed_methods, reason = "it reads the log")]
fn log_has_levels_spans_nodes_and_the_answers_of_calls() {
    let failure = Simulation::new(1).seeds(0..1).try_run(async |world: World| {
        let database = world.resource("database", 0);
        world.start(async move |host: Host| {
            host.node(KeyValue::default()).await?.client().put("key", "").await?;
            let work = async {
                let inner = async { tracing::warn!("two\nlines") };
                tokio::spawn(inner.instrument(tracing::debug_span!("inner")).in_current_span()).await
            };
            work.instrument(tracing::info_span!("order", id = 7)).await?;
            database.call(|_| "stored").await?;
            panic!("the end");
        });
        sleep(seconds(5)).await;
        Ok(())
    });
    let failure = failure.expect_err("it panics");
    let parts = ["app 1     WARN  order{id=7}: inner: two\\nlines", "call from host 1 at ", " s: \"stored\""];
    assert_says(&failure, &parts);
    let log = std::fs::read_to_string(failure.log().expect("it is written")).expect("it is there");
    assert_says(&log, &parts);
    assert_says(&log, &["node 1    INFO  "]);
}

/// Stores a number that differs between hosts, and never shows it.
#[derive(Clone, Deserialize, Serialize)]
struct Secret {
    stored: u64,
    #[serde(skip)]
    own: u64,
}

impl Replicated for Secret {
    type Command = ();
    type Answer = ();
    type Query = ();
    type Reply = ();

    fn apply(&mut self, _context: &Context, (): ()) {
        self.stored = self.own;
    }

    fn query(&self, (): ()) {}

    fn restored(&mut self, previous: &mut Secret) {
        self.own = previous.own;
    }
}

#[test]
fn states_that_differ_fail_the_test_although_all_answers_agree() {
    let failure = Simulation::new(3).seeds(0..1).try_run(async |world: World| {
        world.start(async |host: Host| {
            Ok(host.node(Typed::new(Secret { stored: 0, own: host.id() })).await?.stopped().await?)
        });
        world.client().typed::<Secret>().apply(&()).await?;
        sleep(seconds(5)).await;
        Ok(())
    });
    assert_says(
        &failure.expect_err("they differ"),
        &["the replicas have diverged", "another state at index"],
    );
}
