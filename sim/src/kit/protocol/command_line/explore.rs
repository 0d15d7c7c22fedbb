//! The command `explore`: tries every order of events in a small world.

use clap::ArgMatches;

use crate::kit::protocol::{Explored, Limits, Protocol};
use crate::kit::search::argument_value;

/// Tries every order of events, and prints the result. Returns whether all invariants held.
pub(super) fn explore<P: Protocol>(protocol: &P, matches: &ArgMatches) -> Result<bool, String> {
    let Some(explore) = P::EXPLORE else {
        return Err("`explore` is not enabled for this protocol; set `Protocol::EXPLORE` to `Some(explore)`"
            .to_owned());
    };
    let allowed_node_counts = protocol.setting().nodes;
    let node_count = *matches.get_one("nodes").unwrap_or(allowed_node_counts.start());
    if !allowed_node_counts.contains(&node_count) {
        return Err(format!("--nodes {node_count} is outside the protocol's range {allowed_node_counts:?}"));
    }
    let limits = parse_limits(matches)?;
    let Limits { requests, timers, losses, copies, kills, power_losses } = limits;
    print!("nodes: {node_count}; at most requests: {requests}, timers: {timers}, losses: {losses}, ");
    println!("copies: {copies}, kills: {kills}, power-losses: {power_losses}");
    let Explored { states, steps, is_all: is_complete, violation } =
        explore(protocol, node_count, limits, argument_value(matches, "states"));
    let completeness = if is_complete { "search complete" } else { "search incomplete" };
    println!("{states} states ({completeness}), {steps} events tried");
    match &violation {
        None => println!("no violation"),
        Some((path, message)) => {
            println!("VIOLATION {message}");
            for (number, event) in (1..).zip(path) {
                println!("{number:>4}  {event}");
            }
        }
    }
    Ok(violation.is_none())
}

/// Parses the limits. Those that are not given keep their defaults.
fn parse_limits(matches: &ArgMatches) -> Result<Limits, String> {
    let mut limits = Limits::default();
    for text in matches.get_many::<String>("limit").unwrap_or_default() {
        let invalid_limit =
            || format!("invalid --limit {text}: expected WHAT=COUNT with a count up to 255; see --help");
        let (event_name, count) = text.split_once('=').ok_or_else(invalid_limit)?;
        let limit = match event_name {
            "requests" => &mut limits.requests,
            "timers" => &mut limits.timers,
            "losses" => &mut limits.losses,
            "copies" => &mut limits.copies,
            "kills" => &mut limits.kills,
            "power-losses" => &mut limits.power_losses,
            _ => return Err(invalid_limit()),
        };
        *limit = count.parse().map_err(|_| invalid_limit())?;
    }
    Ok(limits)
}
