//! Damages one store, and checks what a node and an operator can still do with it.
//!
//! ```text
//!   history ─► segment log or redb ◄─ damage, crashes, a full disk
//!                 ├─► start, read, scrub, repair
//!                 ├─► verify, quarantine, salvage
//!                 └─► backup ─► damage or forgery ─► restore, also into a used directory
//! ```
//!
//! The rules are those of the manual on disk damage and backups. A store returns exactly what was written or an error,
//! and an error needs damage that is severe enough to explain it.

mod backups;
mod crashes;
mod faults;
mod history;
mod layout;
mod marks;
mod offline;
mod probes;
mod redb_store;
mod run;
mod segments;

use self::marks::Mark;
use self::run::Run;
use super::Outcome;
use crate::kit::runtime::panics::catch_panic;

/// Runs one seed. With `verbose`, it prints the events of the run.
#[must_use]
pub fn run_seed(seed: u64, verbose: bool) -> Outcome {
    let mut run = Run::new(seed, verbose);
    let simulate = if seed.is_multiple_of(10) { redb_store::simulate } else { segments::simulate };
    let violation = catch_panic(|| simulate(&mut run)).err();
    Outcome { marks: run.marks.with_unreached(Mark::ALL), violation, ..Outcome::default() }
}
