//! Our SWIM beside foca 2, in one program: `cargo bench -p rivven-sim --bench swim_peers [-- MEMBERS ... ROW ...]`.
//!
//! Both run on the same kind of loop, one heap for timers and one for datagrams, with the same latencies, a period of 1 s, a timeout of 500 ms, 3 helpers,
//! gossip every 200 ms to 3, datagrams of 1400 bytes, and an id of a number and an IPv4 address. foca gets a codec
//! written by hand, a runtime that keeps its buffers, `new_lan(n)` with all its periodic tasks, and
//! `notify_down_members`. A row is printed for each size, then what does not depend on it; lower is better but for speed.
#![expect(
    clippy::disallowed_types,
    clippy::as_conversions,
    clippy::cast_precision_loss,
    reason = "a benchmark reads the clock and prints averages"
)]

mod foca_world;
mod single;

use std::time::{Duration, Instant as Wall};

use rivven_sim::components::swim::theory;
use rivven_sim::components::swim::world::{Setting, World};

use self::foca_world::{FocaWorld, foca_id, new_peer};

fn show(took: Option<f64>) -> String {
    took.map_or_else(|| "never".to_owned(), |took| format!("{took:.2} s"))
}

/// B1: CPU of one member in one quiet period, the loop included. The least of three runs.
fn quiet(members: usize) -> [f64; 2] {
    let each = |took: Duration, seconds: u64| took.as_secs_f64() * 1e6 / (members as u64 * seconds) as f64;
    let seconds = if members > 1000 { 5 } else { 20_000 / members as u64 };
    let mut ours = World::new(Setting::new(members, 1));
    ours.run_for(Duration::from_secs(2));
    let mut theirs = FocaWorld::new(members, 1);
    theirs.run_for(Duration::from_secs(40));
    let mut best = [f64::MAX; 2];
    for _ in 0..3 {
        let began = Wall::now();
        ours.run_for(Duration::from_secs(seconds));
        best[0] = best[0].min(each(began.elapsed(), seconds));
        let began = Wall::now();
        theirs.run_for(Duration::from_secs(seconds));
        best[1] = best[1].min(each(began.elapsed(), seconds));
    }
    best
}

/// B10: seconds until whole again after a minute in halves, and who was declared dead meanwhile.
fn merge(members: usize) -> [String; 2] {
    let ours = theory::merge(members, 60, 1);
    let mut world = FocaWorld::new(members, 1);
    world.run_for(Duration::from_secs(3));
    world.sides[..members / 2].fill(1);
    world.run_for(Duration::from_secs(60));
    world.sides.fill(0);
    let downs = world.downs;
    let took = world.until(600, |world| world.all_know(members));
    [
        format!("{}, {} deaths", ours[0].measured, ours[1].measured),
        format!("{}, {} deaths", show(took), world.downs - downs),
    ]
}

/// Bytes that one member sends per quiet period, on average over a minute.
fn traffic(members: usize) -> [f64; 2] {
    const SECONDS: u64 = 60;
    let each = |bytes: u64| bytes as f64 / (members as u64 * SECONDS) as f64;
    let mut ours = World::new(Setting::new(members, 1));
    let sent = |world: &World| world.running().map(|(_, swim)| swim.stats().sent_bytes).sum::<u64>();
    ours.run_for(Duration::from_secs(40));
    let ours_before = sent(&ours);
    ours.run_for(Duration::from_secs(SECONDS));
    let mut theirs = FocaWorld::new(members, 1);
    theirs.run_for(Duration::from_secs(40));
    let theirs_before = theirs.sent_bytes;
    theirs.run_for(Duration::from_secs(SECONDS));
    [each(sent(&ours) - ours_before), each(theirs.sent_bytes - theirs_before)]
}

/// B7: periods until the crash of one member is known to all others, the median and the maximum of several crashes.
///
/// A single crash shows little, because the time until the first probe varies by some periods.
fn crash(members: usize) -> [String; 2] {
    const MOST: u64 = 300;
    let crashes = match members {
        0..=100 => 400,
        101..=1000 => 20,
        _ => 1,
    };
    let mut ours = Vec::new();
    let mut theirs = Vec::new();
    for seed in 1..=crashes {
        // The crashes happen at different points of the protocol period.
        let before = Duration::from_millis(3000 + seed * 37 % 1000);
        let mut world = World::new(Setting::new(members, seed));
        world.run_for(before);
        world.crash(1);
        let is_known = |world: &World| theory::is_dead_to_all(world, 1);
        let took = world.run_until_done(Duration::from_millis(50), Duration::from_secs(MOST), is_known);
        ours.push(took.map_or(f64::INFINITY, |took| took.as_secs_f64()));
        let mut world = FocaWorld::new(members, seed);
        world.run_for(before);
        world.peers[1] = None;
        theirs.push(world.until(MOST, |world| world.all_know(members - 1)).unwrap_or(f64::INFINITY));
    }
    [ours, theirs].map(|mut times| {
        times.sort_by(f64::total_cmp);
        format!("{:.1} / {:.1}", times[times.len() / 2], times[times.len() - 1])
    })
}

/// B6: a newcomer knows all.
fn join(members: usize) -> [String; 2] {
    let join = theory::join(members, 1);
    let mut world = FocaWorld::new(members, 2);
    world.run_for(Duration::from_secs(3));
    world.peers.push(Some(Box::new(new_peer(members, members, 9))));
    world.sides.push(0);
    world.step(members, |peer, acts| peer.announce(foca_id(0), acts).expect("a seed"));
    let joined = world
        .until(600, |world| world.peers[members].as_ref().is_some_and(|peer| peer.num_members() >= members));
    [join[0].measured.clone(), show(joined)]
}

/// B9: live members declared dead, a node and hour, at a loss of so many percent.
fn false_deaths(loss_percent: u64) -> [String; 2] {
    const HOURS: u64 = 3;
    let ours = theory::false_deaths(100, loss_percent, HOURS, 1).measured;
    let mut world = FocaWorld::new(100, 1);
    world.run_for(Duration::from_secs(3));
    world.loss_ppm = loss_percent * 10_000;
    world.run_for(Duration::from_secs(HOURS * 3600));
    // Each death is noticed by each of the others.
    let deaths = world.downs as f64 / 99.0 / (100 * HOURS) as f64;
    [ours, format!("{deaths:.4}")]
}

/// What can be asked for by name; without any, all of it is measured.
const ROWS: [&str; 8] = ["quiet", "traffic", "datagram", "memory", "news", "merge", "backlog", "loss"];

fn main() {
    let arguments: Vec<String> =
        std::env::args().skip(1).filter(|argument| !argument.starts_with("--")).collect();
    let (sizes, rows): (Vec<_>, Vec<_>) =
        arguments.iter().partition(|argument| argument.parse::<usize>().is_ok());
    if let Some(unknown) = rows.iter().find(|row| !ROWS.contains(&row.as_str())) {
        eprintln!("error: {unknown}: neither a number of members nor one of {}", ROWS.join(", "));
        std::process::exit(2);
    }
    let wants = |row: &str| rows.is_empty() || rows.iter().any(|wanted| *wanted == row);
    let mut sizes: Vec<usize> = sizes.into_iter().filter_map(|size| size.parse().ok()).collect();
    if sizes.is_empty() {
        sizes = vec![10, 100, 1000];
    }
    println!("{:>6}  {:<48} {:>24} {:>24}", "n", "", "ours", "foca");
    for members in sizes {
        of_size(members, wants);
    }
    if wants("backlog") {
        for backlog in [10, 1000, 10_000] {
            let both = single::news(backlog).map(|us| format!("{us:.2}"));
            row(&backlog.to_string(), "CPU a datagram of news while so much waits, us", &both);
        }
        row("", "a datagram alone / with ten words of life", &single::sizes());
    }
    if wants("loss") {
        for loss in [5, 10, 20, 30] {
            let what = "false deaths a node-hour at such a loss, n = 100";
            row(&format!("{loss}%"), what, &false_deaths(loss));
        }
    }
}

fn row(n: &str, what: &str, [ours, theirs]: &[String; 2]) {
    println!("{n:>6}  {what:<48} {ours:>24} {theirs:>24}");
}

/// The rows that depend on how many members there are.
fn of_size(members: usize, wants: impl Fn(&str) -> bool) {
    let row = |what: &str, both: [String; 2]| row(&members.to_string(), what, &both);
    if wants("quiet") {
        let quiet = quiet(members);
        row("CPU a member and quiet period, us", quiet.map(|us| format!("{us:.2}")));
        // B12 is the same figure, seen from the simulator.
        row("simulated seconds a second", quiet.map(|us| format!("{:.0}", 1e6 / us / members as f64)));
    }
    if wants("traffic") {
        row("bytes a member and quiet period", traffic(members).map(|bytes| format!("{bytes:.0}")));
    }
    for updates in [0, 10, 40].into_iter().filter(|updates| wants("datagram") && members > updates + 2) {
        let both = single::datagram(members, updates).map(|us| format!("{us:.2}"));
        row(&format!("CPU a datagram with {updates} known updates, us"), both);
    }
    if wants("memory") {
        row("heap a known member, bytes", single::memory(members).map(|bytes| format!("{bytes:.0}")));
    }
    if wants("news") {
        row("a newcomer knows all", join(members));
        row("a crash is known to all, periods", crash(members));
    }
    if wants("merge") {
        row("whole after a minute in halves", merge(members));
    }
}
