//! rand and uuid follow the seed.

use std::collections::BTreeSet;
use std::sync::Mutex;
use std::time::Duration;

use rivven_sim::application::{Host, Simulation, World};
use tokio::time::sleep;

use crate::assert_repeats;

fn draw() -> [u128; 4] {
    [rand::random(), rand09::random(), rand08::random(), uuid::Uuid::new_v4().as_u128()]
}

#[test]
fn random_numbers_differ_only_between_seeds() {
    static DRAWN: Mutex<BTreeSet<u128>> = Mutex::new(BTreeSet::new());
    assert_repeats(Simulation::new(1), async |world: World| {
        world.start(async |_: Host| {
            DRAWN.lock().expect("no panic").extend(draw());
            std::future::pending().await
        });
        sleep(Duration::from_secs(1)).await;
        Ok(())
    });
    assert_eq!(DRAWN.lock().expect("no panic").len(), 20 * 4);
}
