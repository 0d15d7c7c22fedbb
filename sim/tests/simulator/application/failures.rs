//! What fails a simulation, and what the failure says. No test here needs a node.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};

use rivven_sim::application::{Failure, Host, Simulation, World};
use tokio::time::sleep;

use super::{Outcome, assert_says, millis, seconds};

fn one_seed() -> Simulation {
    Simulation::new(2).seeds(0..1)
}

/// Returns the failure of a test in which host 2 runs `work` after 250 ms.
fn failure_of(simulation: Simulation, work: impl AsyncFn() + Clone + Send + Sync + 'static) -> Failure {
    let result = simulation.try_run(async move |world: World| {
        let work = work.clone();
        world.start(async move |host: Host| {
            sleep(millis(250)).await;
            if host.id() == 2 {
                work().await;
            }
            core::future::pending().await
        });
        sleep(seconds(1)).await;
        Ok(())
    });
    result.expect_err("the test fails")
}

#[test]
fn panic_in_any_task_fails_the_test() {
    let spawned = failure_of(one_seed(), async || drop(tokio::spawn(async { panic!("in a task") })));
    assert_says(&spawned, &["seed 0 fails at 0.250 s: host 2 panicked at sim/tests/", "in a task"]);
    let blocking =
        failure_of(one_seed(), async || drop(tokio::task::spawn_blocking(|| panic!("on a thread"))));
    assert_says(&blocking, &["at 0.250 s: host 2 panicked", "on a thread"]);
    let socket = failure_of(one_seed(), async || drop(tokio::net::UdpSocket::bind("127.0.0.1:0").await));
    assert_says(&socket, &["Real sockets do not work in a simulation"]);
    let signal = failure_of(one_seed(), async || drop(tokio::signal::ctrl_c().await));
    assert_says(&signal, &["`Host::terminated`"]);
}

#[test]
fn panic_is_noticed_after_the_application_has_replaced_the_hook() {
    let failure = failure_of(one_seed(), async || {
        std::panic::set_hook(Box::new(|panic| eprintln!("{panic}")));
        tokio::spawn(async { panic!("in a task") });
    });
    assert_says(&failure, &["host 2 panicked", "in a task"]);
}

#[test]
fn panic_of_a_destructor_counts_at_an_exit_but_not_at_a_crash() {
    struct Unfinished;
    impl Drop for Unfinished {
        fn drop(&mut self) {
            panic!("the work is not finished");
        }
    }
    let run = |crashes: bool| {
        Simulation::new(1).seeds(0..1).try_run(async move |world: World| {
            world.start(async |host: Host| {
                let work = Unfinished;
                tokio::spawn(async move {
                    let _work = work;
                    core::future::pending::<()>().await;
                });
                host.terminated().await;
                Ok(())
            });
            sleep(millis(10)).await;
            if crashes {
                world.crash(1);
            }
            world.stop(1).await;
            Ok(())
        })
    };
    run(true).expect("a process that is killed runs no destructor");
    assert_says(&run(false).expect_err("it runs at an exit"), &["host 1 panicked", "not finished"]);
}

#[test]
fn random_faults_without_an_end_fail_the_test() {
    let failure = one_seed().deadline(millis(200)).try_run(async |world: World| {
        world.random_faults(millis(500)).await;
        world.random_faults(std::time::Duration::MAX).await;
        Ok(())
    });
    assert_says(&failure.expect_err("it never ends"), &["has not ended after 2.000 s of random faults"]);
}

#[test]
#[should_panic(expected = "the replay has checked nothing")]
fn replay_that_reaches_no_fault_of_its_plan_fails() {
    let plan = r#"{ "format": 1, "seed": 0, "hosts": 1, "faults": [{ "id": 1, "begins": 900, "ends": 950, "fault": { "pause": { "node": 1 } } }] }"#;
    Simulation::new(1).replay(plan).run(async |world: World| {
        world.random_faults(millis(500)).await;
        Ok(())
    });
}

#[test]
fn use_of_the_paused_clock_is_reported() {
    let failure = failure_of(one_seed(), async || tokio::time::advance(seconds(5)).await);
    assert_says(&failure, &["at 0.250 s: host 2 has called `advance`"]);
}

#[test]
fn task_that_never_waits_is_reported() {
    for yields in [false, true] {
        let is_over = Arc::new(AtomicBool::new(false));
        let flag = Arc::clone(&is_over);
        let failure = failure_of(one_seed().watchdog(seconds(3)), async move || {
            while !flag.load(SeqCst) {
                if yields {
                    tokio::task::yield_now().await;
                }
            }
        });
        is_over.store(true, SeqCst);
        assert_says(&failure, &["at 0.250 s: a task of host 2 has kept simulated time from advancing"]);
        assert!(failure.timeline().is_some());
    }
}

#[test]
fn missed_deadline_names_the_wait_and_the_state_of_the_hosts() {
    let failure = one_seed().deadline(seconds(3)).try_run(async |world: World| {
        world.start(async |_: Host| Err("no license".into()));
        world.isolate(2);
        let database = world.resource("database", ());
        let remote = database.clone();
        world.host("worker", async move |_: Host| {
            remote.call(|()| ()).await?;
            core::future::pending().await
        });
        database.wait_for(|()| None::<()>).await;
        Ok(())
    });
    let parts = [
        "deadline of 3.000 s",
        "It waits at sim/tests/",
        "node 2 is isolated",
        "of host 1, the last error was at ",
        " s: no license",
        "(worker) has made no `Resource::call`",
    ];
    assert_says(&failure.expect_err("it waits for ever"), &parts);
}

#[test]
fn process_that_ignores_sigterm_fails_the_test() {
    let failure = Simulation::new(1).seeds(0..1).try_run(async |world: World| {
        world.start(async |host: Host| {
            host.terminated().await;
            core::future::pending().await
        });
        sleep(millis(10)).await;
        world.stop(1).await;
        Ok(())
    });
    assert_says(&failure.expect_err("it hangs"), &["the process of host 1 still runs 60 s after SIGTERM"]);
}

/// Host 1 sends heartbeats, and the monitor fails if they pause for a second.
async fn heartbeats(world: World) -> Outcome {
    let monitor = world.resource("monitor", tokio::time::Instant::now());
    world.start(async move |host: Host| {
        while host.id() == 1 {
            tracing::info!(host = host.id(), "sends a <b>heartbeat</b>");
            let beat = |last: &mut tokio::time::Instant| {
                assert!(last.elapsed() < seconds(1), "a heartbeat is late");
                *last = tokio::time::Instant::now();
            };
            let _ = monitor.call(beat).await;
            sleep(millis(100)).await;
        }
        core::future::pending().await
    });
    world.random_faults(seconds(6)).await;
    Ok(())
}

#[test]
#[expect(clippy::disallowed_methods, reason = "it reads the timeline")]
fn failure_has_a_command_a_shrunk_plan_that_replays_and_a_timeline() {
    let failure = Simulation::new(3).try_run(heartbeats).expect_err("a fault delays host 1");
    let name = std::thread::current().name().expect("a test has a name").to_owned();
    let command = format!("RIVVEN_SEED={} cargo test -p rivven-sim", failure.seed());
    let parts = [
        "the resource `monitor` panicked",
        "a heartbeat is late",
        "With 1 of its",
        "sends a <b>heartbeat</b> host=1",
    ];
    assert_says(&failure, &parts);
    assert_says(
        &failure,
        &[&command, &format!("--test simulator -- --include-ignored --exact {name}"), "RIVVEN_PLAN="],
    );

    let page = std::fs::read_to_string(failure.timeline().expect("it is written")).expect("it is there");
    assert_says(
        &page,
        &["\"app 1\"", "\"monitor\"", "sends a <b>heartbeat<\\/b> host=1", "a heartbeat is late"],
    );

    let again = Simulation::new(3).seeds(failure.seed()..failure.seed() + 1).try_run(heartbeats);
    assert_eq!(again.expect_err("it fails again").trace_hash(), failure.trace_hash());
    let replayed = Simulation::new(3).replay(failure.plan()).try_run(heartbeats);
    assert_says(&replayed.expect_err("the plan fails"), &["a heartbeat is late"]);
}

#[test]
#[expect(clippy::disallowed_types, reason = "it is the bug of this application")]
fn nondeterminism_of_a_seed_that_passes_is_named_with_its_host_and_time() {
    let summary = one_seed().try_run(async |world: World| {
        world.start(async |host: Host| {
            sleep(millis(250)).await;
            if host.id() == 2 {
                tracing::info!("visits {:?}", std::collections::HashSet::<u64>::from_iter(0..50));
            }
            core::future::pending().await
        });
        sleep(seconds(1)).await;
        Ok(())
    });
    let summary = summary.expect("it passes");
    let parts = ["first differ at 0.250 s, in a step of host 2", "visits {", "`HashMap`"];
    assert_says(&summary.nondeterminism().expect("the order differs"), &parts);
}

#[test]
fn failure_that_does_not_repeat_still_fails_the_test() {
    // The first seed runs twice, and either run may be the one that fails.
    for failing in [0, 1] {
        let runs = Arc::new(AtomicU64::new(0));
        let failure =
            failure_of(one_seed(), async move || assert!(runs.fetch_add(1, SeqCst) != failing, "only once"));
        assert_says(
            &failure,
            &["only once", "not deterministic", "occurs in 1 of 10 runs", "0.250 s, in a step of host 2"],
        );
        assert!(failure.timeline().is_some());
    }
}

#[test]
fn random_faults_end_when_their_future_is_dropped() {
    Simulation::new(2).seeds(0..10).run(async |world: World| {
        let calls = world.resource("calls", [0, 0]);
        let remote = calls.clone();
        world.start(async move |host: Host| {
            let place = usize::from(host.id() == 2);
            loop {
                let _ = remote.call(move |calls| calls[place] += 1).await;
                sleep(millis(100)).await;
            }
        });
        let _ = tokio::time::timeout(seconds(2), world.random_faults(seconds(600))).await;
        sleep(millis(2500)).await;
        calls.update(|calls| *calls = [0, 0]);
        sleep(seconds(1)).await;
        calls.inspect(|calls| assert!(calls.iter().all(|count| *count >= 8), "{calls:?}"));
        Ok(())
    });
}
