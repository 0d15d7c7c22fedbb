//! The bank in the simulator, and the store in the conformance suite. `SEEDS=1..501` selects other seeds.

mod split;
mod vfs;

use std::ops::Range;
use std::sync::Mutex;

use bytes::Bytes;
use rivven_cluster::rng::Stream;
use rivven_cluster::state_machine::{DatabaseApi, DatabaseResult, Stored};
use rivven_cluster::wire::codec;
use rivven_sim::scenario::{Scenario, WorldKind};
use rivven_sim::storage::block_device::Device;
use rivven_sim::storage::database_suite::{DatabaseRig, Directory, commits_are_atomic};
use rivven_sim::workload::app::{Application, Call, Ticket};
use rivven_sim::world::{Options, Report, pure};
use rivven_sqlite::api::{Outcome, Sql, Value};
use rivven_sqlite::bank::{self, ACCOUNTS, MIGRATIONS, TOTAL};
use rivven_sqlite::store::{FILE, Store};

use self::split::Split;
use self::vfs::Mount;

/// The bank, in a rolling upgrade from the first version of its schema to the second.
#[derive(Clone)]
struct Bank {
    is_split: bool,
}

fn open(disk: &Device, migrations: &'static [&str]) -> DatabaseResult<Store> {
    disk.evict_cache();
    Store::open(Mount::new(disk.files(), FILE), migrations)
}

/// Draws a command. Some name a missing account, or overdraw one.
fn command(choices: &mut Stream) -> Bytes {
    let [payer, payee] = [(); 2].map(|()| choices.below(ACCOUNTS + 5));
    Sql::encode_command(&match choices.below(10) {
        0 => bank::attach(payer, vec![7; 300]),
        _ => bank::transfer(payer, payee, choices.below(900)),
    })
}

impl Application for Bank {
    type Machine = Stored;
    type Memory = ();

    fn releases(&self) -> u16 {
        2
    }

    fn machine(&self) -> Stored {
        self.machine_of(1)
    }

    fn machine_of(&self, release: u16) -> Stored {
        self.machine_on(release, Device::default()).expect("a sound disk")
    }

    fn machine_on(&self, release: u16, disk: Device) -> DatabaseResult<Stored> {
        let store = open(&disk, &MIGRATIONS[..release.into()])?;
        let stored = if self.is_split { Stored::open(Split(store)) } else { Stored::open(store) }?;
        // With a short journal, nodes also have to copy the file.
        Ok(stored.folder(disk.files()).journal_bytes(2000))
    }

    fn call(&self, _: &mut (), _: Ticket, choices: &mut Stream) -> Call {
        if choices.chance(1, 8) {
            Call::Query(Sql::encode_query(&bank::audit()))
        } else {
            Call::Command(command(choices))
        }
    }

    fn told(&self, _: &mut (), call: &Call, answer: &[u8]) {
        if let Call::Query(_) = call {
            let rows = codec::decode::<Option<Outcome>>(answer).unwrap().unwrap().unwrap();
            assert_eq!(rows[0][..2], [TOTAL, 0].map(Value::Integer), "the bank has lost or created money");
        }
    }
}

fn run(seed: u64, bank: Bank) -> Report {
    pure::run(Scenario::draw(seed, WorldKind::Pure), bank, Options::default())
}

fn seeds() -> Range<u64> {
    let seeds = std::env::var("SEEDS").unwrap_or_else(|_| "1..41".to_owned());
    let (from, to) = seeds.split_once("..").expect("SEEDS is a range, such as 1..501");
    from.parse().unwrap()..to.parse().unwrap()
}

#[test]
fn bank_keeps_its_sum() {
    let seeds = Mutex::new(seeds());
    let next = || seeds.lock().unwrap().next();
    let violation = |seed| Some(format!("seed {seed}: {}\n", run(seed, Bank { is_split: false }).violation?));
    let violations: String = std::thread::scope(|scope| {
        let threads = 0..std::thread::available_parallelism().map_or(1, usize::from);
        let work = || std::iter::from_fn(next).filter_map(violation).collect::<String>();
        let threads: Vec<_> = threads.map(|_| scope.spawn(work)).collect();
        threads.into_iter().map(|thread| thread.join().unwrap()).collect()
    });
    assert!(violations.is_empty(), "{violations}");
}

#[test]
fn seed_repeats_exactly() {
    let [first, second] = [(); 2].map(|()| run(2, Bank { is_split: false }));
    assert_eq!(first.hash, second.hash);
}

#[test]
fn split_commit_fails_within_twenty_seeds() {
    let found = (1..=20).find_map(|seed| Some((seed, run(seed, Bank { is_split: true }).violation?)));
    let (seed, violation) = found.expect("it has a bug");
    println!("seed {seed}: {violation}");
    assert!(violation.to_string().contains("in one atomic transaction"));
}

macro_rules! rig {
    ($name:ident, $database:ty, $medium:ty, $open:expr) => {
        struct $name;

        impl DatabaseRig for $name {
            type Database = $database;
            type Medium = $medium;

            fn open(medium: $medium) -> DatabaseResult<$database> {
                $open(medium)
            }

            fn command(choices: &mut Stream) -> Bytes {
                command(choices)
            }
        }
    };
}

rig!(Simulated, Store, Device, |disk: Device| open(&disk, MIGRATIONS));
rig!(OnFiles, Store, Directory, |directory: Directory| Store::open(directory.path().join(FILE), MIGRATIONS));
rig!(SplitOnFiles, Split, Directory, |directory| OnFiles::open(directory).map(Split));

rivven_sim::database_suite!(under_power_loss, Simulated);
rivven_sim::database_suite!(on_real_files, OnFiles);

#[test]
#[should_panic = "write both in one transaction"]
fn split_commit_fails_the_suite_on_real_files() {
    for seed in 1..=3 {
        commits_are_atomic::<SplitOnFiles>(seed);
    }
}
