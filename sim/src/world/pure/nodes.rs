//! The nodes of the pure world: starts and stops their processes, and carries out their outputs.

use rivven_cluster::driver::Owner;
use rivven_cluster::id::{Term, WriteId};
use rivven_cluster::node::{Durable, Event as NodeEvent, Halt, Input, Output, Peer, StartError, WriteBatch};
use rivven_cluster::raft::{Role, Snapshot};
use rivven_cluster::state_machine::StateMachine;
use rivven_cluster::swim;

use super::addresses::{address, node_id};
use super::event::Event;
use super::host::Host;
use super::judge::concerns_partitions;
use super::process::{Process, Start, configure};
use super::{MICROSECOND, MILLISECOND, World, client_key, link_key};
use crate::checkers::Rule;
use crate::faults::FaultKind;
use crate::observe::coverage::Mark;
use crate::observe::trace::Record;
use crate::reachable;
use crate::runtime::choice::Draw;
use crate::scenario::shape::Store;
use crate::storage::block_device::{Cut, DiskFaults};
use crate::workload::app::Application;
use crate::world::disk::{Ended, has_forgotten};
use crate::world::names::Address;

/// Longest time that a snapshot takes, in microseconds.
const SLOW_SNAPSHOT: u64 = 1_500_000;

impl<A: Application> World<A> {
    pub(super) fn host(&mut self, node: u64) -> &mut Host<A::Machine> {
        &mut self.hosts[usize::try_from(node - 1).unwrap_or_default()]
    }

    /// Starts the process of a node on its disk. Does nothing if the process runs, if a fault keeps the node off, or
    /// if the node has not arrived yet.
    pub(super) fn start(&mut self, node: u64) {
        let now = self.now;
        if now < self.scenario.shape.arrives(node) * MILLISECOND {
            return;
        }
        let (seed, shape) = (self.seed, self.scenario.shape.clone());
        let (is_watched, app) = (self.is_watched, self.app.clone());
        let (names, id) = (self.names, self.identity(node));
        let host = self.host(node);
        if host.process.is_some() || host.is_off || host.is_out {
            return;
        }
        host.started += 1;
        let number = host.started;
        (host.has_failed, host.faults_at_write, host.has_news) = (false, DiskFaults::default(), true);
        if let Some(release) = self.release_of(node) {
            return self.start_released(node, number, &release);
        }
        let host = self.host(node);
        let cluster = "simulated".parse().expect("a sound name");
        let disk_faults = host.disk.disk_faults();
        let opened = host.disk.open(&Owner { cluster, node: node_id(id) });
        self.note_misdirection(node, disk_faults);
        let durable = match opened {
            Ok(durable) => durable,
            Err(error) => return self.disk_refuses(node, disk_faults, &error.to_string()),
        };
        let found = if has_forgotten(&durable) { Durable::default() } else { durable.clone() };
        if has_forgotten(&durable) {
            self.note_set_aside(node);
        }
        let host = self.host(node);
        if found.logs.iter().next().is_none() {
            // A new machine starts with a correct clock: it holds no record that could prove the clock wrong.
            host.wall_ahead = 0;
        }
        host.clock.restart(now);
        let seed = seed.child("node", node * 10_000 + number);
        host.features = shape.features(id, now / MILLISECOND);
        let config = configure(&shape, (id, address(node)), host.features, names);
        let (features, local) = (host.features, host.clock.local(now));
        let release = self.upgrades.release(id, now / MILLISECOND);
        let start = Start { config, seed, durable, now: local, release };
        let peers: Vec<Address> = start.config.peers.iter().map(Address::of).collect();
        if is_watched {
            let had_forgiven = self.checkers.has_forgiven();
            self.checkers.started(node, &found);
            self.checkers.understands(node, features);
            if self.checkers.has_forgiven() && !had_forgiven {
                reachable!(self.marks, RolledBack);
            }
        }
        match Process::start(number, start, &app, is_watched) {
            Ok(mut process) => {
                // The only survivor of a forced recovery or a restore applies its log while it starts.
                self.checkers.executed(&self.app, node, &process.take_executed());
                self.host(node).process = Some(process);
            }
            Err(StartError::OtherRules(error)) => return self.lacks_rules(node, &error),
            Err(StartError::Removed) => return self.host(node).is_out = true,
            Err(StartError::Outdated(_)) => return self.outdated(node),
            Err(error) => return self.refuses_to_start(node, &error.to_string()),
        }
        self.has_started(node, peers);
    }

    /// Connects a process that has started, and carries out its first outputs.
    pub(super) fn has_started(&mut self, node: u64, peers: Vec<Address>) {
        let (now, number) = (self.now, self.host(node).started);
        self.marks.started(node);
        self.restarts += u64::from(number > 1);
        self.trace.record(now, &Record::Start { node, process: number, refused: None });
        self.connect(node, peers);
        self.tell_wall(node, number);
        self.drain(node);
        self.expose(node);
    }

    /// Dials the peers of a node that has started. The peers that want a connection to the node dial it again.
    fn connect(&mut self, node: u64, peers: Vec<Address>) {
        for peer in peers {
            self.plan_dial(node, peer);
        }
        for peer in (1..=self.scenario.shape.nodes).filter(|peer| *peer != node) {
            for address in self.host(peer).dials(node) {
                self.plan_dial(peer, address);
            }
        }
    }

    /// Records that a node has set its damaged store aside. On a disk without faults this is a violation.
    fn note_set_aside(&mut self, node: u64) {
        if self.checkers.store_set_aside(node) {
            reachable!(self.marks, StoreSetAside);
        } else {
            let what = format!("node {node} takes a sound disk for a damaged one");
            self.checkers.broken(Rule::Invariant, what);
        }
    }

    /// Handles a failure to open the disk. The node retries if a temporary fault explains the failure. Otherwise it
    /// stays out.
    fn disk_refuses(&mut self, node: u64, disk_faults: DiskFaults, error: &str) {
        if disk_faults.is_unreadable || disk_faults.is_full || disk_faults.fails_next_sync {
            if disk_faults.is_unreadable {
                self.count_effect(node, FaultKind::ReadErrors);
            }
            let delay = self.pause(node, 300, 700);
            self.queue.push(self.now + delay, Event::Start { node });
            return;
        }
        if self.scenario.shape.store == Store::Segments {
            // A log that cannot be read is set aside, whatever is wrong with it.
            self.checkers.broken(Rule::Invariant, format!("node {node} cannot open its log: {error}"));
        }
        self.refuses_to_start(node, error);
    }

    pub(super) fn refuses_to_start(&mut self, node: u64, error: &str) {
        let number = self.host(node).started;
        self.trace.record(self.now, &Record::Start { node, process: number, refused: Some(error) });
        self.host(node).is_out = true;
        if !self.checkers.suspects(node) {
            self.checkers
                .broken(Rule::Invariant, format!("node {node} refuses to start on a sound disk: {error}"));
        }
    }

    /// Ends the process of a node. Returns what happened to the write in progress.
    pub(super) fn end_process(&mut self, node: u64, cut: Cut) -> Ended {
        let now = self.now;
        let mut random = {
            let host = self.host(node);
            let key = node * 10_000 + host.started;
            self.choices.stream(Draw::PowerLoss, key).clone()
        };
        let host = self.host(node);
        host.pending_crash = None;
        let before = host.disk.disk_faults();
        let ended = host.disk.cut(cut, &mut random);
        self.note_misdirection(node, before);
        let host = self.host(node);
        let Some(mut process) = host.process.take() else { return ended };
        self.marks.note_all(Mark::ReadByLease, process.reads_by_lease());
        self.trace.draw(|picture| picture.ended(now, node));
        let host = self.host(node);
        host.works_until = 0;
        host.waiting = host.is_paused.then(Vec::new);
        let requests = core::mem::take(&mut process.requests);
        let is_lost = process.is_writing && random.chance(1, 2);
        if let Some(files) = process.into_files(is_lost) {
            self.host(node).disk.replace_files(files);
        }
        for attempt in requests.into_values() {
            let delay = self.pause(client_key(attempt.client), 1, 80) / MILLISECOND;
            self.connection_breaks(attempt, delay);
        }
        for peer in (1..=self.scenario.shape.nodes).filter(|peer| *peer != node) {
            let delay = self.pause(link_key(peer, node), 5, 2000);
            let Some(other) = &self.host(peer).process else { continue };
            let process = other.number;
            let links: Vec<Address> =
                other.links.iter().filter(|address| address.node == node).copied().collect();
            for address in links {
                self.queue.push(now + delay, Event::LinkLost { node: peer, process, peer: address });
            }
        }
        match ended {
            Ended::Kept => reachable!(self.marks, BatchKept),
            Ended::Lost { .. } => reachable!(self.marks, BatchLost),
            Ended::Idle => {}
        }
        ended
    }

    /// Passes an input to a node and carries out its outputs.
    pub(super) fn deliver(&mut self, node: u64, input: Input) {
        if self.feed(node, input) {
            self.fire_due(node);
            self.drain(node);
        }
    }

    /// Passes an input to a node. Returns `false` if the node does not run.
    pub(super) fn feed(&mut self, node: u64, input: Input) -> bool {
        let at = self.now;
        let place = usize::try_from(node - 1).unwrap_or_default();
        let host = &mut self.hosts[place];
        let now = host.clock.local(at);
        let Some(process) = &mut host.process else { return false };
        if self.is_watched {
            self.checkers.input(node, &input);
            self.trace.record(at, &Record::Input { node, now: now.as_nanos(), input: &input });
        }
        process.handle(now, input);
        true
    }

    /// Calls `handle_timeout` if the deadline of the node has passed, as the production driver does.
    pub(super) fn fire_due(&mut self, node: u64) {
        let at = self.now;
        let place = usize::try_from(node - 1).unwrap_or_default();
        let host = &mut self.hosts[place];
        let now = host.clock.local(at);
        let Some(process) = &mut host.process else { return };
        if process.deadline().is_none_or(|deadline| deadline > now) {
            return;
        }
        self.trace.record(at, &Record::Timeout { node, now: now.as_nanos() });
        process.handle_timeout(now);
        if let Some(place) = host.drifting {
            let window = &self.scenario.faults[place];
            self.effects.count(window.id, window.fault.kind());
        }
    }

    /// Carries out all outputs of a node.
    pub(super) fn drain(&mut self, node: u64) {
        let mut undelivered = Vec::new();
        let mut outputs = 0;
        loop {
            while let Some(output) = self.poll(node) {
                outputs += 1;
                self.act(node, output, &mut undelivered);
            }
            let Some(peer) = undelivered.pop() else { break };
            undelivered.retain(|other| *other != peer);
            self.feed(node, Input::Unreachable(node_id(peer)));
        }
        while let Some(result) = self.host(node).process.as_mut().and_then(Process::run_job) {
            if matches!(result, Input::Read { .. } | Input::SnapshotBuilt(_)) {
                self.finish_later(node, result);
            } else {
                self.tell_result_later(node, result);
            }
        }
        if let Some(process) = &mut self.host(node).process {
            process.settled();
            let effort = process.take_effort();
            self.charge(node, effort);
        }
        if self.is_watched {
            self.draw(node);
            self.judge_step(node, outputs);
        }
        self.settle(node);
    }

    fn poll(&mut self, node: u64) -> Option<Output> {
        let at = self.now;
        let place = usize::try_from(node - 1).unwrap_or_default();
        let host = &mut self.hosts[place];
        let output = host.process.as_mut()?.poll()?;
        if self.is_watched {
            host.has_news |= concerns_partitions(&output);
            self.checkers.note_time(self.now);
            self.checkers.output(node, &output);
            self.marks.observe(node, &output);
            self.trace.record(at, &Record::Output { node, output: &output });
        }
        Some(output)
    }

    fn act(&mut self, node: u64, output: Output, undelivered: &mut Vec<u64>) {
        match output {
            Output::Write(batch) => self.write(node, batch),
            // A node of an earlier release has its own disk.
            Output::BuildSnapshot | Output::Read { .. } if self.is_released(node) => {}
            Output::SaveSnapshot(_) if self.is_released(node) => {
                self.finish_later(node, Input::SnapshotSaved)
            }
            Output::BuildSnapshot => {
                let state = self.host(node).process.as_mut().and_then(Process::build);
                self.finish_later(node, Input::SnapshotBuilt(state.unwrap_or_default()));
            }
            Output::Read { id, read } => {
                self.note_faults_of_write(node);
                let done = match self.host(node).disk.read(&read) {
                    Ok(batches) => Input::Read { id, batches },
                    Err(reason) => Input::ReadFailed { id, reason },
                };
                self.finish_later(node, done);
            }
            Output::SaveSnapshot(snapshot) => self.save(node, &snapshot),
            Output::Send { to, message } => {
                let to = match to {
                    Peer::Node(to) => to.value(),
                    Peer::Address(name) => Address::of(&name).node,
                };
                if !self.send(node, to, message) {
                    undelivered.push(to);
                }
            }
            Output::Reply { id, reply } if self.asked_records.contains_key(&id) => {
                self.records_answered(node, id, &reply);
            }
            Output::Reply { id, reply } => {
                self.note_reassignment(id, &reply);
                let process = self.host(node).process.as_mut();
                if let Some(attempt) = process.and_then(|process| process.requests.remove(&id)) {
                    self.answer(node, attempt, reply);
                }
            }
            Output::Dial(name) => self.plan_dial(node, Address::of(&name)),
            Output::HangUp(name) => self.hang_up(node, Address::of(&name)),
            Output::Gossip(output) => self.gossip(node, output),
            Output::Event(NodeEvent::Standing(standing)) => {
                if standing.role == Role::Leader {
                    self.note_election(node, standing.term);
                }
            }
            Output::Event(NodeEvent::Gossip(swim::Event::IdConflict(_) | swim::Event::Fenced)) => {
                self.count_kind(FaultKind::Clone);
            }
            Output::Event(_) => {}
        }
    }

    /// Counts the election of `node`, and passes the leases of the other nodes to the checkers.
    fn note_election(&mut self, node: u64, term: Term) {
        self.elections += 1;
        if self.is_watched {
            let with_a_lease = |(holder, host): (u64, &Host<A::Machine>)| {
                let process = host.process.as_ref()?;
                Some((holder, process.node()?.read_lease(host.clock.local(self.now))?))
            };
            let leases: Vec<_> = (1..).zip(&self.hosts).filter_map(with_a_lease).collect();
            self.checkers.elected(node, term, &leases);
        }
    }

    /// Sets the timer for the next deadline of a node. Restarts a node that has halted, unless it was removed.
    fn settle(&mut self, node: u64) {
        let now = self.now;
        let host = self.host(node);
        let Some(process) = &mut host.process else { return };
        if let Some(halt) = process.halted().cloned() {
            self.end_process(node, Cut::Killed);
            if halt == Halt::Removed {
                self.host(node).is_out = true;
                return;
            }
            if let Halt::OtherRules(error) = halt {
                self.lacks_rules(node, &error);
            }
            let delay = self.pause(node, 100, 1000);
            self.queue.push(now + delay, Event::Start { node });
            return;
        }
        let Some(deadline) = process.deadline() else { return };
        let at = host.clock.world(deadline).max(now);
        if process.timer_at.is_none_or(|timer| timer > at) {
            process.timer_at = Some(at);
            let process = process.number;
            self.queue.push(at, Event::Timer { node, process });
        }
    }

    pub(super) fn timer_fires(&mut self, node: u64) {
        let now = self.now;
        if let Some(process) = &mut self.host(node).process {
            // This timer has fired. A later one stays set.
            process.timer_at = process.timer_at.filter(|timer| *timer > now);
        }
        self.fire_due(node);
        self.drain(node);
    }

    fn write(&mut self, node: u64, batch: WriteBatch) {
        let shape = &self.scenario.shape;
        let stream = self.choices.stream(Draw::Disk, node);
        let mut micros = stream.between(shape.write_micros.0, shape.write_micros.1);
        if stream.chance(1, shape.slow_write_in) {
            micros += stream.below(shape.slow_write * 1000);
        }
        let is_late = stream.chance(1, 4);
        let place = usize::try_from(node - 1).unwrap_or_default();
        if let Some((most, fault)) = self.hosts[place].slow {
            let window = &self.scenario.faults[fault];
            micros += self.choices.choose(Draw::Fault, window.id * 10_000, most * 1000);
            self.effects.count(window.id, FaultKind::SlowSync);
        }
        let done = self.now + micros * MICROSECOND;
        let host = &mut self.hosts[place];
        let (id, process) = (batch.id, host.started);
        // A power loss that waits for this write is to hit in the middle of it.
        let is_late = is_late && host.pending_crash.is_none();
        let before = host.disk.disk_faults();
        host.faults_at_write = before;
        match &mut host.process {
            Some(process) if process.node().is_none() => process.is_writing = true,
            Some(_) | None => host.disk.submit(batch, is_late),
        }
        self.note_misdirection(node, before);
        self.queue.push(done, Event::WriteDone { node, process, id });
        let is_due = |fault: &usize| {
            let kind = self.scenario.faults[*fault].fault.kind();
            kind != FaultKind::Restart || self.hosts[place].disk.is_renaming()
        };
        if let Some(fault) = self.hosts[place].pending_crash.filter(is_due) {
            // The power fails while the write is in progress, where it does the most harm.
            let at = self.now + self.choices.choose(Draw::PowerLoss, node, micros * MICROSECOND + 1);
            self.queue.push(at, Event::Cut { place: fault });
        }
    }

    /// Saves a snapshot. This takes as long as a write and runs in parallel with writes.
    fn save(&mut self, node: u64, snapshot: &Snapshot) {
        // A write in progress may have failed already. After that, the store rejects every further operation.
        let before = self.note_faults_of_write(node);
        let saved = self.host(node).disk.save(snapshot);
        self.note_misdirection(node, before);
        let input = match saved {
            Ok(()) => Input::SnapshotSaved,
            Err(reason) => {
                self.explain_failure(node, before, &reason);
                Input::SnapshotFailed { reason }
            }
        };
        self.finish_later(node, input);
    }

    /// Records the present faults of a disk before an operation, which may be the first one after a write was submitted, and
    /// then carries the write out, too. Returns all faults since then.
    fn note_faults_of_write(&mut self, node: u64) -> DiskFaults {
        let host = self.host(node);
        let faults = host.faults_at_write.or(host.disk.disk_faults());
        if host.disk.is_busy() {
            host.faults_at_write = faults;
        }
        faults
    }

    fn finish_later(&mut self, node: u64, input: Input) {
        let (least, most) = self.scenario.shape.write_micros;
        let stream = self.choices.stream(Draw::Snapshot, node);
        let mut micros = stream.between(least, most);
        if matches!(input, Input::SnapshotBuilt(_) | Input::SnapshotSaved) && stream.chance(1, 4) {
            // A large state takes long. Meanwhile the cluster may have another leader.
            micros += stream.below(SLOW_SNAPSHOT);
        }
        let process = self.host(node).started;
        self.queue.push(self.now + micros * MICROSECOND, Event::SnapshotDone { node, process, input });
    }

    /// Delivers the result of a background job after a random delay. Some delays are so long that the cluster has
    /// changed before the result arrives.
    fn tell_result_later(&mut self, node: u64, result: Input) {
        let stream = self.choices.stream(Draw::Plan, node);
        let most = if stream.chance(1, 4) { 10_000 } else { 500 };
        let delay = stream.below(most) * MILLISECOND;
        let process = self.host(node).started;
        self.queue.push(self.now + delay, Event::SnapshotDone { node, process, input: result });
    }

    pub(super) fn snapshot_is_done(&mut self, node: u64, input: Input) {
        if input == Input::SnapshotSaved {
            self.host(node).disk.complete_save();
        }
        self.deliver(node, input);
    }

    /// Records that a write was misdirected: the fault was set before the write and is cleared after it.
    fn note_misdirection(&mut self, node: u64, before: DiskFaults) {
        if before.misdirects_by.is_some() && self.host(node).disk.disk_faults().misdirects_by.is_none() {
            self.checkers.suspect(node);
            self.count_effect(node, FaultKind::Misdirection);
        }
    }

    pub(super) fn write_is_done(&mut self, node: u64, id: WriteId) {
        let host = self.host(node);
        let before = core::mem::take(&mut host.faults_at_write).or(host.disk.disk_faults());
        if let Some(process) = &mut host.process {
            process.is_writing = false;
        }
        let completed = host.disk.complete();
        self.note_misdirection(node, before);
        let input = match completed {
            Ok(()) => Input::Written(id),
            Err(reason) => {
                self.explain_failure(node, before, &reason);
                Input::WriteFailed { id, reason }
            }
        };
        self.deliver(node, input);
    }

    /// Counts the fault that made a write fail. A failed write on a disk without faults is a violation. Further
    /// failures in the same process follow from the first one and are ignored.
    fn explain_failure(&mut self, node: u64, before: DiskFaults, reason: &str) {
        if core::mem::replace(&mut self.host(node).has_failed, true) {
            return;
        }
        if before.is_full {
            self.count_effect(node, FaultKind::FullDisk);
        } else if before.is_unreadable {
            self.count_effect(node, FaultKind::ReadErrors);
        } else if before.fails_next_sync {
            self.host(node).is_exposed = true;
            self.count_effect(node, FaultKind::FailedSync);
        } else if !self.checkers.suspects(node) {
            let what = format!("node {node} halts: a write failed on a sound disk: {reason}");
            self.checkers.broken(Rule::Invariant, what);
        }
    }

    /// Counts an effect of the latest fault of this kind at a node.
    pub(super) fn count_effect(&mut self, node: u64, kind: FaultKind) {
        let now = self.now / MILLISECOND;
        let windows = self.scenario.faults.iter();
        let mut matching =
            windows.filter(|window| window.fault.target() == Some(node) && window.fault.kind() == kind);
        if let Some(window) = matching.rfind(|window| window.begins <= now) {
            self.effects.count(window.id, kind);
        }
    }

    /// Checks that all nodes that are not lost have equal states, since equal logs give equal states. The end of a
    /// session changes a state as well, so only nodes that have applied the same entries are compared.
    pub(super) fn compare_states(&mut self) {
        let lost = self.lost();
        let nodes = (1..).zip(&self.hosts).filter(|(node, _)| !lost.contains(node));
        let states = nodes.filter_map(|(node, host)| {
            let process = host.process.as_ref()?;
            let applied = process.indexes()?.applied;
            Some((node, applied, process.node()?.state_machine().snapshot()))
        });
        let states: Vec<_> = states.collect();
        let differing = states.iter().find_map(|(node, applied, state)| {
            let mut others = states.iter().filter(|(_, at, other)| at == applied && other != state);
            others.next().map(|(other, ..)| (*node, *other))
        });
        if let Some((first, other)) = differing {
            let what = format!("nodes {first} and {other} executed the same commands and differ");
            self.checkers.broken(Rule::StateMachineSafety, what);
        }
    }
}
