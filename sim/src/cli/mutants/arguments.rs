//! The command line of `mutants`.
//!
//! A *mutant* is an injected bug. Its *witness* is a stored run that fails with it, and the *control run* is the same run without
//! it. The *list* is the file with all mutants.

use core::time::Duration;
use std::path::PathBuf;

use crate::cli::sweep::parse_minutes;

/// The arguments of `mutants`.
#[derive(clap::Args)]
pub struct Arguments {
    /// Only run the witnesses, and fail if one no longer detects its mutant.
    #[arg(long, alias = "regressions", conflicts_with_all = ["renew", "cost"])]
    pub(super) check: bool,
    /// Store the witnesses that are found in witnesses.jsonl, next to the list.
    #[arg(long)]
    pub(super) renew: bool,
    /// Ignore the witnesses, and show the CPU time that new seeds need to detect each mutant.
    #[arg(long)]
    pub(super) cost: bool,
    /// Only write the copy of the source tree that has all mutants, and print its path.
    #[arg(long)]
    pub(super) prepare: bool,
    /// Test only the mutant with this ID; may be repeated.
    #[arg(long, value_name = "ID")]
    pub(super) only: Vec<String>,
    /// Maximum number of new seeds for a mutant of a cluster world. Its old plan first gets a tenth as many.
    #[arg(long, default_value_t = 1000)]
    pub(super) seeds: u64,
    /// First of the new seeds.
    #[arg(long, default_value_t = rivven_sim::scenario::kind::LONG_SEED_COUNT)]
    pub(super) from: u64,
    /// Stop a search after this many minutes.
    #[arg(long, value_parser = parse_minutes, default_value = "15")]
    pub(super) minutes: Duration,
    /// Maximum number of runs to spend on shrinking a new witness. It is 300 with `--ablate` or `--plans`.
    // Both flags use the faults of the witness, so they need a minimal one. 0 disables shrinking.
    #[arg(long, default_value_t = 0, default_value_if("ablate", "true", "300"))]
    #[arg(default_value_if("plans", clap::builder::ArgPredicate::IsPresent, "300"))]
    pub(super) runs: u64,
    /// Show which mutants escape detection if one kind of fault in their witness is left out.
    #[arg(long)]
    pub(super) ablate: bool,
    /// Do not check that the witnesses pass without their mutants.
    #[arg(long, conflicts_with = "renew")]
    pub(super) without_control: bool,
    /// Write the scenario of each witness to this directory.
    #[arg(long, value_name = "DIR")]
    pub(super) plans: Option<PathBuf>,
    /// File that lists the mutants. The default is sim/mutants.toml in the source tree.
    #[arg(long, value_name = "FILE")]
    pub(super) file: Option<PathBuf>,
    /// Source tree to copy. The default is the tree from which this binary was built.
    #[arg(long, value_name = "DIR")]
    pub(super) tree: Option<PathBuf>,
    /// Has no effect: the build is always optimized.
    #[arg(long = "release", hide = true)]
    _release: bool,
}
