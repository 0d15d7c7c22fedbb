//! Injects targeted faults ([`Fault::Strike`]) in the pure world.
//!
//! A [`Transition`] is a procedure with several steps, such as a join or a snapshot transfer. Once a targeted fault is
//! *armed*, it lets a planned number of these steps pass. At the next one, a host briefly loses power or a message is
//! lost.

use core::ops::Range;

use rivven_cluster::node::{Event as NodeEvent, Message, Output, Peer, SnapshotMessage};
use rivven_cluster::partition::metadata::Delta;
use rivven_cluster::raft::Body;

use super::World;
use super::event::Event;
use crate::cluster::app::Application;
use crate::cluster::world::names::Address;
use crate::kit::faults::{Fault, FaultKind, Transition, Victim};

/// The messages that transfer an on-disk state travel as a [`SnapshotMessage::Part`] with this snapshot index. The field
/// `length` of such a part holds the kind of the message.
const STATE_MESSAGE_INDEX: u64 = 0;
/// The kind of the message that fetches a state on disk.
const FETCH_KIND: u64 = 1;
/// Range of the time from a step until the power loss that it triggers, in milliseconds.
const POWER_LOSS_DELAY_MILLIS: Range<u64> = 0..3;

/// Returns the transition of which an output is a step.
#[expect(clippy::wildcard_enum_match_arm, reason = "the others are ordinary work")]
fn transition_of(output: &Output) -> Option<Transition> {
    match output {
        Output::BuildSnapshot | Output::SaveSnapshot(_) => Some(Transition::Snapshot),
        Output::Write(batch) if batch.compact.is_some() => Some(Transition::Snapshot),
        Output::Write(batch) if batch.snapshot.is_some() => Some(Transition::Transfer),
        Output::Send { message, .. } => match message {
            // A join request and its response.
            Message::Announce { .. } | Message::Notice { .. } => Some(Transition::Join),
            Message::Raft(message) if message.body == Body::TimeoutNow => Some(Transition::HandOver),
            Message::Transfer(SnapshotMessage::Part { parcel, .. })
                if parcel.at.index.value() == STATE_MESSAGE_INDEX =>
            {
                let message_kind = parcel.length;
                (message_kind == FETCH_KIND).then_some(Transition::Fetch)
            }
            Message::Transfer(_) => Some(Transition::Transfer),
            _ => None,
        },
        // `TakenIn` means that the node was admitted to the cluster.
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
            let peer_host = None;
            let targets_message = self.trigger_faults_at_step(host, transition, peer_host);
            if targets_message {
                self.schedule_power_loss(host);
            }
            return false;
        };
        let peer_host = match to {
            Peer::Node(id) => {
                self.roster.hosts().find(|candidate| self.roster.node_id_on(*candidate) == id.value())
            }
            Peer::Address(name) => {
                let named_host = Address::of(name).host;
                // The spare host has the highest number.
                let exists = named_host <= self.roster.spare_host();
                exists.then_some(named_host)
            }
        };
        self.trigger_faults_at_step(host, transition, peer_host)
    }

    /// Counts a step that a host takes with a peer, and injects the faults that wait for it.
    ///
    /// Returns whether the message of the step is lost.
    pub(super) fn trigger_faults_at_step(
        &mut self,
        host: u64,
        transition: Transition,
        peer_host: Option<u64>,
    ) -> bool {
        let mut is_message_lost = false;
        // The faults that keep waiting are put back.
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
            self.fault_effects.record(window.id, FaultKind::Strike);
            self.coverage.hit(transition.into());
            // If there is no peer or no leader, the host of the step is the victim.
            match victim {
                Victim::Node => self.schedule_power_loss(host),
                Victim::Peer => self.schedule_power_loss(peer_host.unwrap_or(host)),
                Victim::Leader => {
                    let leader_host = self.roster.hosts().find(|candidate| self.is_active_leader(*candidate));
                    self.schedule_power_loss(leader_host.unwrap_or(host));
                }
                Victim::Message => is_message_lost = true,
            }
        }
        is_message_lost
    }

    fn schedule_power_loss(&mut self, host: u64) {
        let delay = self.random_delay(host, POWER_LOSS_DELAY_MILLIS);
        let process_number = self.host(host).last_process_number;
        self.queue.push(self.now + delay, Event::BriefPowerLoss { node: host, process_number });
    }
}
