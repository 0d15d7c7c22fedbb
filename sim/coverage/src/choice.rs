//! Chooses few seeds that reach everything that a sweep reaches: the greedy approximation of a weighted set cover.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::condition::Branch;
use crate::runs::Outcome;

/// Returns the text of `sim/seeds.txt`.
pub fn list(outcomes: &[Outcome]) -> String {
    let chosen = choose(outcomes);
    let all: Duration = outcomes.iter().map(|outcome| outcome.took).sum();
    let own: Duration = chosen.iter().map(|outcome| outcome.took).sum();
    let mut text = format!(
        "# These {} seeds reach every branch that the first {} do, in {}% of the time. Those that reach the most in a\n\
         # second come first. `.ci/coverage --renew` writes this file.\n",
        chosen.len(),
        outcomes.len(),
        own.as_micros() * 100 / all.as_micros().max(1),
    );
    for outcome in chosen {
        text += &outcome.arguments;
        text.push('\n');
    }
    text
}

fn choose(outcomes: &[Outcome]) -> Vec<&Outcome> {
    // Each seed with the branches that no chosen one takes.
    let mut candidates: Vec<(&Outcome, BTreeSet<Branch>)> =
        outcomes.iter().map(|outcome| (outcome, outcome.branches.clone())).collect();
    let mut chosen: Vec<&Outcome> = Vec::new();
    loop {
        candidates.retain(|(_, new)| !new.is_empty());
        let best = candidates.iter().min_by_key(|(outcome, new)| outcome.took.as_nanos() / new.len() as u128);
        let Some(&(best, _)) = best else { return prune(chosen) };
        for (_, new) in &mut candidates {
            new.retain(|branch| !best.branches.contains(branch));
        }
        chosen.push(best);
    }
}

/// Drops the seeds whose branches later choices have covered again, the slowest first.
fn prune(mut chosen: Vec<&Outcome>) -> Vec<&Outcome> {
    let mut by_time = chosen.clone();
    by_time.sort_by_key(|outcome| outcome.took);
    for seed in by_time.into_iter().rev() {
        let others: Vec<&Outcome> =
            chosen.iter().copied().filter(|other| other.arguments != seed.arguments).collect();
        if seed.branches.iter().all(|branch| others.iter().any(|other| other.branches.contains(branch))) {
            chosen = others;
        }
    }
    chosen
}

#[cfg(test)]
mod tests {
    use super::*;

    fn seed(name: &str, seconds: u64, conditions: &[usize]) -> Outcome {
        let branches = conditions.iter().map(|number| Branch(*number, true)).collect();
        Outcome { arguments: name.to_owned(), has_passed: true, took: Duration::from_secs(seconds), branches }
    }

    #[test]
    fn slow_seed_is_chosen_only_for_a_branch_that_no_other_takes() {
        let seeds = [
            seed("slow", 9, &[1, 2, 3]),
            seed("rare", 60, &[1, 4]),
            seed("b", 1, &[3]),
            seed("a", 1, &[1, 2]),
        ];
        let names: Vec<&str> = choose(&seeds).iter().map(|seed| seed.arguments.as_str()).collect();
        assert_eq!(names, ["a", "b", "rare"]);
    }

    #[test]
    fn fast_seed_is_dropped_if_a_necessary_one_covers_it() {
        let seeds = [seed("fast", 1, &[1]), seed("rare", 60, &[1, 2])];
        assert!(list(&seeds).ends_with("file.\nrare\n"));
    }
}
