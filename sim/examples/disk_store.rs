//! Simulates the store of `examples/disk_store`, with redb on disks that lose power.
//!
//! ```text
//! cargo run --release -p rivven-sim --example disk_store
//! ```

#[path = "../../examples/disk_store/store.rs"]
mod store;

use bytes::Bytes;
use rivven_cluster::rng::Stream;
use rivven_cluster::state_machine::{DatabaseResult, Stored};
use rivven_cluster::wire::codec;
use rivven_sim::scenario::{Scenario, WorldKind};
use rivven_sim::storage::block_device::Device;
use rivven_sim::workload::app::{Application, Call, Ticket};
use rivven_sim::world::Options;
use rivven_sim::world::pure::World;

use self::store::{Command, Store};

/// Clients that add to a few counters, and read them.
#[derive(Clone)]
struct Counters;

impl Application for Counters {
    type Machine = Stored;
    type Memory = ();

    /// The checkers compare each node with a state machine whose disk has no faults.
    fn machine(&self) -> Stored {
        self.machine_on(1, Device::default()).expect("a sound disk")
    }

    fn machine_on(&self, _release: u16, disk: Device) -> DatabaseResult<Stored> {
        let store = Store::new(redb::Builder::new().create_with_backend(disk)?)?;
        // With a short journal, nodes also have to copy the rows.
        Ok(Stored::open(store)?.journal_bytes(1000))
    }

    fn call(&self, _: &mut (), ticket: Ticket, choices: &mut Stream) -> Call {
        let key = Bytes::from(format!("counter {}", choices.below(30)));
        let command = match choices.below(8) {
            0 | 1 => return Call::Query(key),
            2 => Command::Put(key, ticket.operation.to_string().into()),
            _ => Command::Add(key, 1),
        };
        Call::Command(codec::encode(&command).into())
    }
}

fn main() {
    let seeds = std::env::args().nth(1).map_or(Ok(3), |seeds| seeds.parse()).expect("a number of seeds");
    for seed in 1..=seeds {
        let report = World::new(Scenario::draw(seed, WorldKind::Pure), Counters, Options::default()).run();
        if let Some(violation) = report.violation {
            panic!("seed {seed}: {violation}");
        }
        println!("seed {seed}: {} calls in {:?}", report.history.counts().done, report.simulated);
    }
}
