//! The command `explore`: model checking, which tries every order of a bounded number of events.

use clap::ArgMatches;

use super::outcome::Outcome;
use crate::kit::protocol::{Explored, Limits, Protocol};
use crate::kit::search::argument_value;

/// Tries every order of events, and prints the result. Fails if an order violates an invariant.
pub(super) fn explore<P: Protocol>(protocol: &P, matches: &ArgMatches) -> Result<Outcome, String> {
    let Some(search) = P::EXPLORE else {
        return Err("`explore` is not enabled for this protocol; set `Protocol::EXPLORE` to `Some(explore)`"
            .to_owned());
    };
    let allowed_node_counts = protocol.setting().nodes;
    let default_node_count = *allowed_node_counts.start();
    let node_count = matches.get_one("nodes").copied().unwrap_or(default_node_count);
    if !allowed_node_counts.contains(&node_count) {
        return Err(format!("--nodes {node_count} is outside the protocol's range {allowed_node_counts:?}"));
    }
    let limits = parse_limits(matches)?;
    let Limits { requests, timers, losses, copies, kills, power_losses } = limits;
    print!("nodes: {node_count}; at most requests: {requests}, timers: {timers}, losses: {losses}, ");
    println!("copies: {copies}, kills: {kills}, power-losses: {power_losses}");
    let states_max = argument_value(matches, "states");
    let Explored { states: state_count, steps: event_count, is_all: is_complete, violation } =
        search(protocol, node_count, limits, states_max);
    let completeness = if is_complete { "search complete" } else { "search incomplete" };
    println!("{state_count} states ({completeness}), {event_count} events tried");
    let Some((events, description)) = violation else {
        println!("no violation");
        return Ok(Outcome::Passed);
    };
    println!("VIOLATION {description}");
    for (event_number, event) in (1..).zip(events) {
        println!("{event_number:>4}  {event}");
    }
    Ok(Outcome::Failed)
}

/// Parses the `--limit` flags, such as `--limit kills=2`. Limits without a flag keep their defaults.
fn parse_limits(matches: &ArgMatches) -> Result<Limits, String> {
    let mut limits = Limits::default();
    for text in matches.get_many::<String>("limit").unwrap_or_default() {
        let invalid_limit =
            || format!("invalid --limit {text}: expected WHAT=COUNT with a count up to 255; see --help");
        let (event_name, count) = text.split_once('=').ok_or_else(invalid_limit)?;
        let limit_field = match event_name {
            "requests" => &mut limits.requests,
            "timers" => &mut limits.timers,
            "losses" => &mut limits.losses,
            "copies" => &mut limits.copies,
            "kills" => &mut limits.kills,
            "power-losses" => &mut limits.power_losses,
            _ => return Err(invalid_limit()),
        };
        *limit_field = count.parse().map_err(|_| invalid_limit())?;
    }
    Ok(limits)
}
