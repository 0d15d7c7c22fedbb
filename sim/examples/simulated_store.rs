//! Simulates the store of `examples/disk_store`, with redb on disks that lose power.
//!
//! ```text
//! cargo run --release --example simulated_store -- 100        # 100 seeds
//! cargo run --release --example simulated_store -- 20 split   # with the bug of etcd 3.5
//! ```

#[path = "../../examples/disk_store/store.rs"]
mod store;

use bytes::Bytes;
use rivven_cluster::rng::Stream;
use rivven_cluster::state_machine::{Context, Database, DatabaseResult, JournalChange, Stored, View};
use rivven_cluster::wire::codec;
use rivven_sim::scenario::{Scenario, WorldKind};
use rivven_sim::storage::block_device::Device;
use rivven_sim::storage::database_suite::DatabaseRig;
use rivven_sim::workload::app::{Application, Call, Ticket};
use rivven_sim::world::{Options, pure};

use self::store::{Command, Store};

/// Clients that change a few counters, and read them.
#[derive(Clone)]
struct Counters {
    is_split: bool,
}

fn key(choices: &mut Stream) -> Bytes {
    format!("counter {}", choices.below(30)).into()
}

impl DatabaseRig for Counters {
    type Database = Store;
    type Medium = Device;

    fn open(disk: Device) -> DatabaseResult<Store> {
        disk.evict_cache();
        Store::new(redb::Builder::new().create_with_backend(disk)?)
    }

    fn command(choices: &mut Stream) -> Bytes {
        let command = match choices.below(8) {
            0 => Command::Put(key(choices), Bytes::new()),
            1 => Command::Put(key(choices), choices.below(100).to_string().into()),
            _ => Command::Add(key(choices), 1),
        };
        codec::encode(&command).into()
    }
}

rivven_sim::database_suite!(contract, Counters);

impl Application for Counters {
    type Machine = Stored;
    type Memory = ();

    /// The checkers compare each node with a state machine whose disk has no faults.
    fn machine(&self) -> Stored {
        self.machine_on(1, Device::default()).expect("a sound disk")
    }

    fn machine_on(&self, _release: u16, disk: Device) -> DatabaseResult<Stored> {
        let store = Counters::open(disk)?;
        let stored = if self.is_split { Stored::open(Split(store)) } else { Stored::open(store) }?;
        // With a short journal, nodes also have to copy the rows.
        Ok(stored.journal_bytes(1000))
    }

    fn call(&self, _: &mut (), _: Ticket, choices: &mut Stream) -> Call {
        if choices.chance(1, 4) {
            Call::Query(key(choices))
        } else {
            Call::Command(Counters::command(choices))
        }
    }
}

/// The store with a bug: it commits the rows in one transaction, and the journal in another.
struct Split(Store);

impl Database for Split {
    fn commit(&mut self, journal: &[JournalChange], sync: bool) -> DatabaseResult<()> {
        self.0.commit(&[], sync)?;
        self.0.commit(journal, sync)
    }

    fn apply(&mut self, context: &Context, command: &[u8]) -> DatabaseResult<Bytes> {
        self.0.apply(context, command)
    }

    fn insert(&mut self, key: &[u8], value: &[u8]) -> DatabaseResult<()> {
        self.0.insert(key, value)
    }

    fn clear(&mut self) -> DatabaseResult<()> {
        self.0.clear()
    }

    fn view(&self) -> DatabaseResult<Box<dyn View>> {
        self.0.view()
    }
}

fn simulate(seeds: u64, app: &Counters) -> Result<(), String> {
    for seed in 1..=seeds {
        let report = pure::run(Scenario::draw(seed, WorldKind::Pure), app.clone(), Options::default());
        report.violation.map_or(Ok(()), |violation| Err(format!("seed {seed}: {violation}")))?;
        println!("seed {seed}: {} calls in {:?}", report.history.counts().done, report.simulated);
    }
    Ok(())
}

fn main() -> std::process::ExitCode {
    let seeds = std::env::args().nth(1).map_or(Ok(3), |seeds| seeds.parse()).expect("a number of seeds");
    let app = Counters { is_split: std::env::args().nth(2).is_some_and(|bug| bug == "split") };
    u8::from(simulate(seeds, &app).inspect_err(|violation| println!("{violation}")).is_err()).into()
}

#[test]
fn store_survives_its_faults() {
    assert_eq!(simulate(6, &Counters { is_split: false }), Ok(()));
}

#[test]
fn split_commit_fails_within_twenty_seeds() {
    let violation = simulate(20, &Counters { is_split: true }).expect_err("it has a bug");
    assert!(violation.contains("in one atomic transaction"), "{violation}");
}

#[test]
#[should_panic = "write both in one transaction"]
fn split_commit_violates_the_contract() {
    struct Rig;
    impl DatabaseRig for Rig {
        type Database = Split;
        type Medium = Device;

        fn open(disk: Device) -> DatabaseResult<Split> {
            Counters::open(disk).map(Split)
        }

        fn command(choices: &mut Stream) -> Bytes {
            Counters::command(choices)
        }
    }
    rivven_sim::storage::database_suite::commits_are_atomic::<Rig>(1);
}

/// The suite on real files, where it kills a child process.
#[cfg(test)]
mod on_files {
    use rivven_sim::storage::database_suite::{Directory, commits_are_atomic};

    use super::*;

    impl DatabaseRig for Store {
        type Database = Store;
        type Medium = Directory;

        fn open(directory: Directory) -> DatabaseResult<Store> {
            Stored::prepare_directory(directory.path())?;
            Store::new(redb::Database::create(directory.path().join("store.redb"))?)
        }

        fn command(choices: &mut Stream) -> Bytes {
            Counters::command(choices)
        }
    }

    impl DatabaseRig for Split {
        type Database = Split;
        type Medium = Directory;

        fn open(directory: Directory) -> DatabaseResult<Split> {
            Store::open(directory).map(Split)
        }

        fn command(choices: &mut Stream) -> Bytes {
            Counters::command(choices)
        }
    }

    rivven_sim::database_suite!(contract, Store);

    #[test]
    #[should_panic = "write both in one transaction"]
    fn split_commit_violates_the_contract() {
        for seed in 1..=3 {
            commits_are_atomic::<Split>(seed);
        }
    }
}
