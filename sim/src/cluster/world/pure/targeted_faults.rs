//! Recognizes the steps of each [`Transition`] in the pure world, and injects a targeted fault at the one that the plan names.

use rivven_cluster::node::{Event as NodeEvent, Message, Output, Peer, SnapshotMessage};
use rivven_cluster::partition::metadata::Delta;
use rivven_cluster::raft::Body;

use super::World;
use super::event::Event;
use crate::cluster::app::Application;
use crate::cluster::world::names::Address;
use crate::kit::faults::{Fault, FaultKind, Transition, Victim};

/// The kind of the message that fetches a state on disk.
const FETCH_KIND: u64 = 1;

/// Returns the transition of which an output is a step.
#[expect(clippy::wildcard_enum_match_arm, reason = "the others are ordinary work")]
fn transition_of(output: &Output) -> Option<Transition> {
    match output {
        Output::BuildSnapshot | Output::SaveSnapshot(_) => Some(Transition::Snapshot),
        Output::Write(batch) if batch.compact.is_some() => Some(Transition::Snapshot),
        Output::Write(batch) if batch.snapshot.is_some() => Some(Transition::Transfer),
        Output::Send { message, .. } => match message {
            Message::Announce { .. } | Message::Notice { .. } => Some(Transition::Join),
            Message::Raft(message) if message.body == Body::TimeoutNow => Some(Transition::HandOver),
            // The messages about a state on disk are parts of a snapshot at index 0. Their `length` holds their kind.
            Message::Transfer(SnapshotMessage::Part { parcel, .. }) if parcel.at.index.value() == 0 => {
                (parcel.length == FETCH_KIND).then_some(Transition::Fetch)
            }
            Message::Transfer(_) => Some(Transition::Transfer),
            _ => None,
        },
        Output::Event(NodeEvent::TakenIn | NodeEvent::Membership(_)) => Some(Transition::Join),
        Output::Event(NodeEvent::RecordsUnreadable { .. } | NodeEvent::RecordsRepaired { .. }) => {
            Some(Transition::Repair)
        }
        Output::Event(NodeEvent::Metadata { deltas, .. }) if deltas.contains(&Delta::FeatureLevel) => {
            Some(Transition::Upgrade)
        }
        _ => None,
    }
}

impl<A: Application> World<A> {
    /// Injects a targeted fault if an output of a host is the awaited step. Returns whether the output is lost.
    pub(super) fn trigger_faults_at_output(&mut self, host: u64, output: &Output) -> bool {
        let Some(transition) = transition_of(output) else { return false };
        let Output::Send { to, .. } = output else {
            // This step has no message that could be lost. If the fault aims at the message, the node loses power instead.
            let targets_message = self.trigger_targeted_faults(host, transition, None);
            if targets_message {
                self.cut_power_soon(host);
            }
            return false;
        };
        let peer_host = match to {
            Peer::Node(id) => self.roster.hosts().find(|host| self.roster.id(*host) == id.value()),
            Peer::Address(name) => {
                let host = Address::of(name).node;
                (host <= self.roster.spare_host()).then_some(host)
            }
        };
        self.trigger_targeted_faults(host, transition, peer_host)
    }

    /// Counts a step that a host takes with a peer, and injects the faults that wait for it.
    ///
    /// Returns whether the message of the step is lost.
    pub(super) fn trigger_targeted_faults(
        &mut self,
        host: u64,
        transition: Transition,
        peer_host: Option<u64>,
    ) -> bool {
        let mut is_message_lost = false;
        for mut armed_fault in core::mem::take(&mut self.armed_faults) {
            let window = &self.scenario.faults[armed_fault.fault_index];
            let Fault::Strike { transition: awaited_transition, step: awaited_step, victim } = window.fault
            else {
                continue;
            };
            if awaited_transition != transition {
                self.armed_faults.push(armed_fault);
                continue;
            }
            if armed_fault.steps_passed < awaited_step {
                armed_fault.steps_passed += 1;
                self.armed_faults.push(armed_fault);
                continue;
            }
            self.effects.count(window.id, FaultKind::Strike);
            self.coverage.hit(transition.into());
            match victim {
                Victim::Node => self.cut_power_soon(host),
                Victim::Peer => self.cut_power_soon(peer_host.unwrap_or(host)),
                Victim::Leader => {
                    let leader = self.roster.hosts().find(|host| self.is_active_leader(*host));
                    self.cut_power_soon(leader.unwrap_or(host));
                }
                Victim::Message => is_message_lost = true,
            }
        }
        is_message_lost
    }

    fn cut_power_soon(&mut self, host: u64) {
        let delay_millis = 0..3;
        let at = self.now + self.random_delay(host, delay_millis);
        let process_number = self.host(host).last_process_number;
        self.queue.push(at, Event::BriefPowerLoss { node: host, process_number });
    }
}
