//! The command `explore`: tries every order of events in a small world.

use clap::ArgMatches;

use crate::kit::protocol::{Explored, Limits, Protocol};
use crate::kit::search::value;

/// Tries every order of events, and prints the result. Returns whether all invariants held.
pub(super) fn explore<P: Protocol>(protocol: &P, matches: &ArgMatches) -> Result<bool, String> {
    let Some(explore) = P::EXPLORE else {
        return Err("`explore` is not enabled for this protocol; set `Protocol::EXPLORE` to `Some(explore)`"
            .to_owned());
    };
    let range = protocol.setting().nodes;
    let nodes = *matches.get_one("nodes").unwrap_or(range.start());
    if !range.contains(&nodes) {
        return Err(format!("--nodes {nodes} is outside the protocol's range {range:?}"));
    }
    let limits = parse(matches)?;
    let Limits { requests, timers, losses, copies, kills, power_losses } = limits;
    print!("nodes: {nodes}; at most requests: {requests}, timers: {timers}, losses: {losses}, ");
    println!("copies: {copies}, kills: {kills}, power-losses: {power_losses}");
    let Explored { states, steps, is_all, violation } =
        explore(protocol, nodes, limits, value(matches, "states"));
    let all = if is_all { "search complete" } else { "search incomplete" };
    println!("{states} states ({all}), {steps} events tried");
    match &violation {
        None => println!("no violation"),
        Some((path, text)) => {
            println!("VIOLATION {text}");
            for (number, event) in (1..).zip(path) {
                println!("{number:>4}  {event}");
            }
        }
    }
    Ok(violation.is_none())
}

/// Parses the limits. Those that are not given keep their defaults.
fn parse(matches: &ArgMatches) -> Result<Limits, String> {
    let mut limits = Limits::default();
    for text in matches.get_many::<String>("limit").unwrap_or_default() {
        let wrong =
            || format!("invalid --limit {text}: expected WHAT=COUNT with a count up to 255; see --help");
        let (what, count) = text.split_once('=').ok_or_else(wrong)?;
        let limit = match what {
            "requests" => &mut limits.requests,
            "timers" => &mut limits.timers,
            "losses" => &mut limits.losses,
            "copies" => &mut limits.copies,
            "kills" => &mut limits.kills,
            "power-losses" => &mut limits.power_losses,
            _ => return Err(wrong()),
        };
        *limit = count.parse().map_err(|_| wrong())?;
    }
    Ok(limits)
}
