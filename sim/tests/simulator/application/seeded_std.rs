//! The seeded standard library. tests/ecosystem tries it with crates from the registry.
#![expect(clippy::disallowed_types, reason = "these types are what is tested")]

use std::collections::HashSet;
use std::sync::{Arc, LazyLock, Mutex};
use std::time::{Instant, SystemTime};

use rivven_cluster::KeyValue;
use rivven_seeded_std::SeededStd as _;
use rivven_sim::application::{Host, Simulation, Summary, World};
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use super::seconds;

/// Returns the summary of a program with a node, which logs what the standard library gives it.
fn log_the_system(seeds: std::ops::Range<u64>, orders: Arc<Mutex<HashSet<String>>>) -> Summary {
    static LAZY: LazyLock<HashSet<u8>> = LazyLock::new(|| [1].into());
    let summary = Simulation::new(1).seeds(seeds).seeded_std().try_run(async move |world: World| {
        let orders = Arc::clone(&orders);
        world.start(async move |host: Host| {
            let node = host.node(KeyValue::default()).await?;
            sleep(seconds(LAZY.len().try_into()?)).await;
            let order = format!("{:?}", HashSet::<u64>::from_iter(0..20));
            tracing::info!("{order} at {:?} and {:?}", Instant::now(), SystemTime::now());
            orders.lock().expect("no panic").insert(order);
            Ok(node.stopped().await?)
        });
        sleep(seconds(2)).await;
        Ok(())
    });
    summary.expect("it passes")
}

#[test]
fn hash_order_and_clocks_follow_the_seed() {
    let first = log_the_system(0..1, Arc::default());
    assert_eq!(first.nondeterminism(), None);
    assert_eq!(first.trace_hash(), log_the_system(0..1, Arc::default()).trace_hash());
    let orders = Arc::default();
    log_the_system(0..5, Arc::clone(&orders));
    assert_eq!(orders.lock().expect("no panic").len(), 5);
}

#[test]
fn clocks_show_the_simulated_time_also_in_a_blocking_task() {
    Simulation::new(0).seeds(0..1).seeded_std().run(async |_: World| {
        let began = Instant::now();
        let date = SystemTime::now();
        sleep(seconds(100)).await;
        assert_eq!((began.elapsed(), date.elapsed()?), (seconds(100), seconds(100)));
        assert_eq!(spawn_blocking(move || began.elapsed()).await?, seconds(100));
        Ok(())
    });
}

#[test]
fn other_threads_and_other_simulations_keep_the_real_ones() {
    let began = Instant::now();
    let date = SystemTime::now();
    let is_real =
        move || Instant::now() > began && date.elapsed().is_ok_and(|elapsed| elapsed < seconds(3600));
    Simulation::new(0).seeds(0..1).seeded_std().run(async move |_: World| {
        let order = || format!("{:?}", HashSet::<u64>::from_iter(0..20));
        let on_thread =
            || std::thread::scope(|scope| scope.spawn(|| (is_real(), order())).join().expect("no panic"));
        let first = on_thread();
        let second = on_thread();
        assert!(first.0 && first.1 != second.1 && !is_real());
        Ok(())
    });
    assert!(is_real());
    Simulation::new(0).seeds(0..1).run(async move |_: World| {
        assert!(is_real());
        Ok(())
    });
}
