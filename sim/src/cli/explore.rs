//! `explore`: model checking. It tries every order of events in a small world.
//!
//! A *budget* is a set of limits that keeps the search finite: how often each kind of event may happen.

use rivven_cluster::primitives::{to_u64, to_usize};
use rivven_sim::kit::search::explore::{Explored, SmallWorld, explore};
use rivven_sim::{replicas, swim};

use super::Status;
use super::hunt::find_first_failing_seed;

/// The arguments of `explore`.
#[derive(clap::Args)]
pub struct Arguments {
    /// World to explore.
    #[arg(long, value_enum, default_value_t = SmallWorldKind::Replicas)]
    world: SmallWorldKind,
    /// Maximum number of states to visit for each set of limits.
    #[arg(long, default_value_t = 10_000_000)]
    states: u64,
    /// Allow an event to happen up to COUNT times, instead of using the built-in limits; may be repeated.
    ///
    /// Events that you do not name never happen.
    ///
    /// For replicas, WHAT is records, crashes, disks (restarts with an empty disk), fences, elections, lags (a follower
    /// exceeds the allowed lag) or repeats (duplicated messages).
    ///
    /// For members, WHAT is lost (initial timeouts of a member whose messages are all lost), timers, crashes, leaves,
    /// words (metadata changes) or repeats (duplicated messages).
    #[arg(long, value_name = "WHAT=COUNT")]
    allow: Vec<String>,
    /// Stop at the first violation, and print it as one line of JSON.
    #[arg(long)]
    hunt: bool,
    /// With --hunt, the first of the built-in sets of limits to explore, counted from 1.
    #[arg(long, default_value_t = 1, requires = "hunt", value_parser = clap::value_parser!(u64).range(1..))]
    from: u64,
    /// With --hunt, the maximum number of sets of limits.
    #[arg(long, requires = "hunt")]
    seeds: Option<u64>,
}

/// A small world.
#[derive(Clone, Copy, clap::ValueEnum)]
pub enum SmallWorldKind {
    /// Three replicas of one partition, with their metadata.
    Replicas,
    /// Three members of a SWIM cluster.
    Members,
}

/// Explores the small world. Passes if all invariants held.
pub fn run(arguments: &Arguments) -> Result<Status, String> {
    match arguments.world {
        SmallWorldKind::Replicas => {
            let budgets = select_budgets(&arguments.allow, &replicas::small::BUDGETS, replica_limit_mut)?;
            explore_budgets(arguments, &budgets, replicas::small::SmallReplicaSet::new)
        }
        SmallWorldKind::Members => {
            let budgets = select_budgets(&arguments.allow, &swim::small::BUDGETS, member_limit_mut)?;
            explore_budgets(arguments, &budgets, swim::small::SmallCluster::new)
        }
    }
}

/// Explores the world once for each budget.
fn explore_budgets<B: Copy + core::fmt::Debug, W: SmallWorld>(
    arguments: &Arguments,
    budgets: &[B],
    new_world: impl Fn(B) -> W,
) -> Result<Status, String> {
    let states_max = arguments.states;
    if arguments.hunt {
        // A hunt runs a range of seeds until the first violation. Here, a seed is the number of a budget, counted from 1.
        let budget_count = to_u64(budgets.len());
        let requested_count = arguments.seeds.unwrap_or(budget_count);
        let requested_end = arguments.from.saturating_add(requested_count);
        let budget_numbers = arguments.from..requested_end.min(budget_count + 1);
        let result = find_first_failing_seed(budget_numbers, |budget_number| {
            let budget = budgets[to_usize(budget_number - 1)];
            explore(&new_world(budget), states_max).violation.map(|(_events, message)| message)
        });
        return result.print();
    }
    let mut all_passed = true;
    for budget in budgets {
        println!("{budget:?}");
        let explored = explore(&new_world(*budget), states_max);
        print_explored(&explored);
        if explored.violation.is_some() {
            all_passed = false;
        }
    }
    Ok(Status::passed_if(all_passed))
}

fn print_explored<E: core::fmt::Debug>(explored: &Explored<E>) {
    let Explored { states: state_count, steps: event_count, is_all: is_complete, violation } = explored;
    let completeness = if *is_complete { "search complete" } else { "search incomplete" };
    println!("  {state_count} states ({completeness}), {event_count} events tried");
    if let Some((events, message)) = violation {
        for event in events {
            println!("  {event:?}");
        }
        println!("violation: {message}");
    }
}

/// Returns the one budget that the `--allow` flags describe, or the built-in budgets if there are no such flags.
///
/// `limit_mut` returns the field of a budget for the name of a kind of event.
fn select_budgets<B: Clone + Default>(
    allow_flags: &[String],
    built_in_budgets: &[B],
    limit_mut: impl for<'b> Fn(&'b mut B, &str) -> Option<&'b mut u8>,
) -> Result<Vec<B>, String> {
    if allow_flags.is_empty() {
        return Ok(built_in_budgets.to_vec());
    }
    let mut budget = B::default();
    for flag in allow_flags {
        let invalid =
            || format!("invalid --allow {flag}: expected WHAT=COUNT with a count up to 255; see --help");
        let (name, count) = flag.split_once('=').ok_or_else(invalid)?;
        let limit = limit_mut(&mut budget, name).ok_or_else(invalid)?;
        *limit = count.parse().map_err(|_| invalid())?;
    }
    Ok(vec![budget])
}

/// Returns a limit by its name. [`Arguments::allow`] explains the names.
fn replica_limit_mut<'b>(budget: &'b mut replicas::small::Budget, name: &str) -> Option<&'b mut u8> {
    match name {
        "records" => Some(&mut budget.records),
        "crashes" => Some(&mut budget.crashes),
        "disks" => Some(&mut budget.disks),
        "fences" => Some(&mut budget.fences),
        "elections" => Some(&mut budget.elections),
        "lags" => Some(&mut budget.lags),
        "repeats" => Some(&mut budget.repeats),
        _ => None,
    }
}

/// Returns a limit by its name. [`Arguments::allow`] explains the names.
fn member_limit_mut<'b>(budget: &'b mut swim::small::Budget, name: &str) -> Option<&'b mut u8> {
    match name {
        "lost" => Some(&mut budget.lost),
        "timers" => Some(&mut budget.timers),
        "crashes" => Some(&mut budget.crashes),
        "leaves" => Some(&mut budget.leaves),
        "words" => Some(&mut budget.words),
        "repeats" => Some(&mut budget.repeats),
        _ => None,
    }
}
