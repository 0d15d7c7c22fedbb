//! Runs SWIM membership inside a node, and passes its events to the other parts of the node.
//!
//! SWIM gives hints and decides nothing: no member is removed, no leader deposed and no vote counted because of it.
//!
//! ```text
//!   Dead, Left ───► raft, reads, forwards: stop waiting for answers of that node
//!   link ─────────► swim: a connected node that gossip does not consider alive gets this node's address,
//!                        and sends a join request there
//!   description ──► links: the address of a member, if it differs from the one in the directory;
//!                          members to ask if this node has lost contact with its cluster
//! ```
//!
//! A node begins to gossip when three things are known: its boot number is durable, which distinguishes two starts of
//! the node; the wall clock, by which others judge its epoch; and the [address](own_address) at which others reach
//! it. Before that it does not gossip, so a node that cannot write is not considered alive.

mod own_address;

use core::net::SocketAddr;

use serde::{Deserialize, Serialize};

use self::own_address::OwnAddress;
use crate::base::id::NodeId;
use crate::base::library_box::LibraryBox;
use crate::base::machine::Machine;
use crate::base::time::{Instant, WallSeconds};
use crate::cluster_state::description::Description;
use crate::node::context::Context;
use crate::node::parts::Part;
use crate::node::protocol::message::PeerMessage;
use crate::node::{Gossip, GossipMember, GossipStatus};
use crate::swim::{self, Lifecycle, Start, Swim};

/// Maximum number of members in a status.
const STATUS_MEMBERS_MAX: usize = 1024;
const NANOS_PER_SECOND: u64 = 1_000_000_000;

/// State of gossip in a node.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(in crate::node) struct GossipState {
    /// Copy of SWIM's deadline. It is read far more often than it changes, and the original is behind a pointer.
    swim_deadline: Option<Instant>,
    /// Last time reported by the wall clock.
    wall_clock: Option<WallSeconds>,
    is_boot_durable: bool,
    /// Whether the node is about to stop.
    is_leaving: bool,
    /// Next time at which this node sends its gossip address to connected nodes that gossip does not consider alive.
    next_introduction_at: Option<Instant>,
    own_address: OwnAddress,
}

impl GossipState {
    /// Handles a new time of the wall clock.
    pub(in crate::node) fn on_wall_clock(&mut self, cx: &mut Context, wall_clock: WallSeconds) {
        self.wall_clock = Some(wall_clock);
        self.handle(cx, swim::Input::WallClock(wall_clock));
        self.start_if_ready(cx);
    }

    /// Records that a batch is durable. The very first one holds the boot number.
    pub(in crate::node) fn on_batch_durable(&mut self, cx: &mut Context) {
        self.is_boot_durable = true;
        self.start_if_ready(cx);
    }

    /// Begins to gossip, once all preconditions are met.
    fn start_if_ready(&mut self, cx: &mut Context) {
        if cx.swim.is_some() || !self.is_boot_durable || self.is_leaving {
            return;
        }
        let Some(wall_clock) = self.wall_clock else { return };
        let Some(address) = self.own_address.address_or_start_search(cx) else { return };
        let gossip = cx.config.gossip.as_ref().expect("only a node that gossips has an address for it");
        let description = Description { address: cx.config.address.clone() };
        let config = gossip.swim_config(cx.config.id, cx.boot, description.encode());
        // The seeds of a recovered or restored node may be those of a cluster that still runs, and has a member with its ID.
        let is_survivor =
            cx.cluster_state.forced_recovery().is_some_and(|recovery| recovery.survivor == cx.config.id);
        let seeds = if is_survivor { Vec::new() } else { config.seeds };
        let config = swim::Config { address, seeds, ..config };
        let start = Start { wall: wall_clock, remembered: None, seed: cx.seed.child("gossip", 0) };
        let swim = Swim::start(config, start, cx.now).expect("it was checked when the node started");
        self.swim_deadline = swim.deadline();
        cx.swim = Some(LibraryBox::new(swim));
        self.next_introduction_at = Some(cx.now);
    }

    /// Passes an input to SWIM, if the node gossips.
    pub(in crate::node) fn handle(&mut self, cx: &mut Context, input: swim::Input) {
        if let swim::Input::Resolved { name, addresses } = &input
            && let Some(address) = self.own_address.on_resolved(cx, name, addresses)
        {
            self.move_to_address(cx, address);
        }
        if let Some(swim) = &mut cx.swim {
            swim.handle(cx.now, input);
            self.swim_deadline = swim.deadline();
        }
    }

    /// Sends the address at which this node gossips to a connected node, unless gossip considers that node alive.
    pub(in crate::node) fn introduce_to(&self, cx: &mut Context, node: NodeId) {
        let Some(swim) = cx.swim.as_deref() else { return };
        let address = swim.record().address;
        let is_live = swim.member(node).is_some_and(|member| member.state.is_live());
        if !is_live && !self.is_leaving && !cx.was_removed(node) {
            cx.send_to(node, PeerMessage::Meet { address });
        }
    }

    fn move_to_address(&mut self, cx: &mut Context, address: SocketAddr) {
        match &mut cx.swim {
            Some(swim) => {
                swim.relocate(cx.now, address);
                self.swim_deadline = swim.deadline();
            }
            None => self.start_if_ready(cx),
        }
    }
}

impl Part for GossipState {
    fn deadline(&self, _: &Context) -> Option<Instant> {
        [self.swim_deadline, self.next_introduction_at, self.own_address.deadline()]
            .into_iter()
            .flatten()
            .min()
    }

    fn handle_timeout(&mut self, cx: &mut Context) {
        self.own_address.resolve_if_due(cx);
        if let Some(swim) = &mut cx.swim {
            swim.handle_timeout(cx.now);
            self.swim_deadline = swim.deadline();
        }
        if self.next_introduction_at.is_some_and(|at| at <= cx.now) {
            let interval = cx.config.gossip.as_ref().map(|gossip| gossip.timing.heal_interval);
            self.next_introduction_at = interval.map(|interval| cx.now + interval);
            for node in cx.links.connected_nodes() {
                self.introduce_to(cx, node);
            }
        }
    }

    /// Leaves the gossip group, because the node is about to stop.
    fn handle_leave(&mut self, cx: &mut Context) {
        self.is_leaving = true;
        self.own_address.stop_search();
        self.handle(cx, swim::Input::Leave);
    }
}

/// Returns whether the members know that this node leaves, or no member remains to be notified.
pub(in crate::node) fn has_left_gossip(cx: &Context) -> bool {
    let is_done = |swim: &Swim| matches!(swim.lifecycle(), Lifecycle::Gone | Lifecycle::Fenced);
    cx.swim.as_deref().is_none_or(is_done)
}

pub(in crate::node) fn gossip_status(cx: &Context) -> Option<GossipStatus> {
    let swim = cx.swim.as_deref()?;
    let now_seconds = cx.now.as_nanos() / NANOS_PER_SECOND;
    let to_status = |member: swim::Member| GossipMember {
        node: member.record.id,
        address: member.record.address,
        state: member.state,
        epoch: member.record.epoch,
        since: core::time::Duration::from_secs(now_seconds.saturating_sub(u64::from(member.since))),
    };
    let mut members: Vec<GossipMember> = swim.members().map(to_status).collect();
    let member_count = members.len();
    members.sort_unstable_by_key(|member| member.node);
    members.truncate(STATUS_MEMBERS_MAX);
    Some(GossipStatus { lifecycle: swim.lifecycle(), health: swim.health(), total: member_count, members })
}

impl Gossip {
    /// Builds the SWIM configuration of this node.
    pub(in crate::node) fn swim_config(
        &self,
        id: NodeId,
        boot: crate::base::id::BootId,
        metadata: Vec<u8>,
    ) -> swim::Config {
        // SWIM's boot number has 32 bits. The lower half is enough to distinguish two starts: it is a counter, or
        // random.
        let boot = u32::try_from(boot.value() & u64::from(u32::MAX)).expect("the lower half fits");
        swim::Config {
            zone: self.zone,
            metadata,
            seeds: self.seeds.iter().cloned().collect(),
            timing: self.timing,
            datagram_max: self.datagram_max,
            ..swim::Config::new(id, self.cluster.clone(), self.address, boot)
        }
    }
}

#[cfg(test)]
mod tests;
