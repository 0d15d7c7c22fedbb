//! A lock protects a counter while the programs that use it are killed, paused and cut off: real processes and signals.
//!
//! Each program takes the lock, reads the counter, works for a random time, and writes the next number with its fencing
//! token. In each round, every [`Disturbance`] happens once. `RIVVEN_ROUNDS` sets the number of rounds; two take about
//! 20 seconds.

use std::collections::BTreeMap;
use std::os::unix::process::ExitStatusExt as _;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::Duration;

use rivven_cluster::rng::Stream;
use tokio::time::{Instant, sleep};

mod counter;
mod holder;

use self::counter::{Access, Counter};
use self::holder::{Holder, PAUSE_ORDER, PAUSED, cut_off, environment};
use crate::support::{Nodes, PATIENCE};

/// Number of programs that use the counter. Every second one is a script, which takes the lock by the command line.
const HOLDERS: u64 = 4;
/// Duration of a pause and of an interruption. It is longer than the lease.
const OUTAGE: Duration = Duration::from_millis(1500);
/// Interval between two checks of a file.
const POLL: Duration = Duration::from_millis(10);

#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
enum Disturbance {
    /// A program gets SIGKILL, and is started again.
    Kill,
    /// A program gets SIGSTOP, and SIGCONT after its lease has ended.
    Pause,
    /// A program loses all datagrams until its lease has ended.
    CutOff,
    /// A node of the cluster gets SIGKILL, and is started again.
    KillNode,
}

const DISTURBANCES: [Disturbance; 4] =
    [Disturbance::Kill, Disturbance::Pause, Disturbance::CutOff, Disturbance::KillNode];

/// A cluster, a counter, and the programs that use it.
struct World {
    nodes: Nodes,
    counter: Counter,
    /// Programs and their processes, by number.
    holders: BTreeMap<u64, (Holder, Child)>,
    choices: Stream,
    /// Number of disturbances of each kind.
    done: BTreeMap<Disturbance, u32>,
}

impl Drop for World {
    fn drop(&mut self) {
        for holder in self.holders.values_mut() {
            end(holder);
        }
    }
}

/// Sends a signal to a process, which may have ended.
fn signal(process: u32, name: &str) {
    let _ = Command::new("kill").args([name, &process.to_string()]).stderr(Stdio::null()).status();
}

/// Kills a program with SIGKILL. Returns how it had ended if that was before.
fn end((holder, process): &mut (Holder, Child)) -> Option<ExitStatus> {
    let locker = holder.locker(process).filter(|locker| *locker != process.id());
    let _ = process.kill();
    let status = process.wait().ok();
    // Without it, a script takes no further lock.
    if let Some(locker) = locker {
        signal(locker, "-KILL");
    }
    status.filter(|status| status.signal() != Some(9))
}

/// Kills a program, and checks that it was still running.
fn kill(holder: &mut (Holder, Child)) {
    assert_eq!(end(holder), None, "a program has ended by itself");
}

impl World {
    async fn start() -> World {
        let nodes = Nodes::start("");
        let folder = nodes.folder.path().to_owned();
        let addresses = (1..=3).map(|node| format!("127.0.0.1:{}", nodes.ports[&node]).parse().unwrap());
        let holder =
            Holder { number: 0, folder: folder.clone(), addresses: addresses.collect(), script: None };
        let environment = environment();
        holder.client(&environment).raise_feature_level().await.unwrap();
        let start = |number| {
            let script = (number % 2 == 1 && cfg!(target_os = "linux")).then(|| nodes.config(1));
            let holder = Holder { number, script, ..holder.clone() };
            let process = holder.start();
            (number, (holder, process))
        };
        World {
            counter: Counter::new(&folder),
            holders: (0..HOLDERS).map(start).collect(),
            choices: environment.entropy.stream("disturbances", 0),
            done: BTreeMap::new(),
            nodes,
        }
    }

    /// Disturbs a program or a node at a random moment. Then waits for a write under a later lock.
    async fn disturb(&mut self, what: Disturbance) {
        sleep(Duration::from_millis(self.choices.between(0, 300))).await;
        let last = self.last_accepted();
        let disturbed = self.holders.get_mut(&victim(last, &mut self.choices)).unwrap();
        let is_script = disturbed.0.script.is_some();
        let locker = disturbed.0.locker(&disturbed.1);
        match what {
            // The script goes on, and starts `lock` again.
            Disturbance::Kill if is_script => {
                if let Some(locker) = locker {
                    signal(locker, "-KILL");
                }
            }
            Disturbance::Kill => {
                kill(disturbed);
                disturbed.1 = disturbed.0.start();
            }
            Disturbance::CutOff if !is_script => {
                cut_off(&mut disturbed.1, true);
                sleep(OUTAGE).await;
                cut_off(&mut disturbed.1, false);
            }
            Disturbance::Pause | Disturbance::CutOff => {
                if let Some(locker) = locker {
                    signal(locker, "-STOP");
                }
                sleep(OUTAGE).await;
                if let Some(locker) = locker {
                    signal(locker, "-CONT");
                }
            }
            Disturbance::KillNode => {
                let node = self.choices.between(1, 4);
                self.nodes.kill(node);
                self.nodes.run(node);
            }
        }
        *self.done.entry(what).or_default() += 1;
        let token = self.last_accepted().map_or(0, |last| last.token);
        self.wait_for_write_after(token, &format!("{what:?}")).await;
    }

    /// Pauses a program between its read and its write, until another one has written. A random pause rarely does both.
    async fn provoke_a_stale_write(&self) {
        let order = self.nodes.folder.path().join(PAUSE_ORDER);
        std::fs::write(&order, "").unwrap();
        wait_until("no program takes the order to pause", || !order.exists()).await;
        self.wait_for_write_after(self.last_accepted().unwrap().token, "a pause at work").await;
        std::fs::remove_file(self.nodes.folder.path().join(PAUSED)).unwrap();
        wait_until("the write of the paused program is not rejected", || {
            for (_, process) in self.holders.values() {
                signal(process.id(), "-CONT");
            }
            self.rejected_writes() > 0
        })
        .await;
    }

    async fn wait_for_write_after(&self, token: u64, cause: &str) {
        let is_later = |access: &Access| access.token > token && access.is_accepted && access.write.is_some();
        let failure = format!("no holder gets the lock and writes after this: {cause}");
        wait_until(&failure, || self.counter.accesses().iter().any(is_later)).await;
    }

    fn last_accepted(&self) -> Option<Access> {
        self.counter.accesses().into_iter().rfind(|access| access.is_accepted)
    }

    fn rejected_writes(&self) -> usize {
        self.counter.accesses().iter().filter(|access| access.write.is_some() && !access.is_accepted).count()
    }
}

async fn wait_until(failure: &str, holds: impl Fn() -> bool) {
    let began = Instant::now();
    while !holds() {
        assert!(began.elapsed() < PATIENCE, "{failure}");
        sleep(POLL).await;
    }
}

/// Picks the program that has the lock, or sometimes any one. `last` is the last request that the counter accepted.
fn victim(last: Option<Access>, choices: &mut Stream) -> u64 {
    let any = choices.below(HOLDERS);
    let owner = last.filter(|last| last.write.is_none() && choices.chance(3, 4));
    owner.map_or(any, |owner| owner.holder)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_write_is_lost_or_repeated_while_lock_holders_fail() {
    if let Some(holder) = Holder::of_this_process() {
        return holder.run().await;
    }
    let rounds: u32 = std::env::var("RIVVEN_ROUNDS").map_or(2, |rounds| rounds.parse().expect("a number"));
    let mut world = World::start().await;
    world.provoke_a_stale_write().await;
    for _ in 0..rounds {
        for what in DISTURBANCES {
            world.disturb(what).await;
        }
    }
    for holder in world.holders.values_mut() {
        kill(holder);
    }

    let accesses = world.counter.accesses();
    let accepted = accesses.iter().filter(|access| access.is_accepted);
    let written: Vec<u64> = accepted.filter_map(|access| access.write).collect();
    println!("{:?}; {} writes, {} rejected", world.done, written.len(), world.rejected_writes());
    assert_eq!(world.done.len(), DISTURBANCES.len());
    assert_eq!(written, (1..).take(written.len()).collect::<Vec<u64>>());
}
