//! Runs SWIM membership inside a node, and passes its events to the other parts of the node.
//!
//! SWIM gives hints and decides nothing: no member is removed, no leader deposed and no vote counted because of it.
//!
//! | Event | Effect |
//! |---|---|
//! | SWIM reports a member as dead or left | Raft, reads and forwarded commands stop waiting for its answers. |
//! | A node is connected, but not alive in SWIM | This node *introduces* itself: it sends its gossip address, and the peer joins there. |
//! | A member gossips its [`Description`] | This node learns an address that may be newer than the directory's, and a member to ask if it loses contact with its cluster. |
//!
//! A node begins to gossip when it has three things: a durable boot number, which distinguishes two starts of the node; the
//! wall-clock time, from which SWIM derives its epoch (incarnation number); and the [address](own_address) at which others reach
//! it. So a node that cannot write to its disk is not considered alive.

mod own_address;

use core::net::SocketAddr;
use core::time::Duration;

use serde::{Deserialize, Serialize};

use self::own_address::OwnAddress;
use crate::base::id::{BootId, NodeId};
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
        self.handle_swim_input(cx, swim::Input::WallClock(wall_clock));
        self.start_if_ready(cx);
    }

    /// Records that a write batch is durable. The first batch after a start holds the boot number.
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
        let mut config = gossip.swim_config(cx.config.id, cx.boot, description.encode());
        config.address = address;
        // If the cluster was recovered or restored from this node's data, the configured seed nodes may belong to the old
        // cluster, which may still run and have a member with the same ID.
        let is_recovered_from_this_node =
            cx.cluster_state.forced_recovery().is_some_and(|recovery| recovery.survivor == cx.config.id);
        if is_recovered_from_this_node {
            config.seeds.clear();
        }
        let rng_seed = cx.seed.child("gossip", 0);
        // The node does not persist its SWIM epoch, so there is none to remember.
        let start = Start { wall: wall_clock, remembered: None, seed: rng_seed };
        let swim = Swim::start(config, start, cx.now).expect("it was checked when the node started");
        self.swim_deadline = swim.deadline();
        cx.swim = Some(LibraryBox::new(swim));
        self.next_introduction_at = Some(cx.now);
    }

    /// Passes an input to SWIM, if the node gossips.
    pub(in crate::node) fn handle_swim_input(&mut self, cx: &mut Context, input: swim::Input) {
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
    pub(in crate::node) fn send_address_to(&self, cx: &mut Context, node: NodeId) {
        let Some(swim) = cx.swim.as_deref() else { return };
        let address = swim.record().address;
        let is_live = swim.member(node).is_some_and(|member| member.state.is_live());
        if !is_live && !self.is_leaving && !cx.was_removed(node) {
            let introduction = PeerMessage::Meet { address };
            cx.send_to(node, introduction);
        }
    }

    /// Advertises the address that [`OwnAddress`] has found, or begins to gossip with it.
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
            // `heal_interval` is the interval at which SWIM retries dead members.
            self.next_introduction_at =
                cx.config.gossip.as_ref().map(|gossip| cx.now + gossip.timing.heal_interval);
            for node in cx.links.connected_nodes() {
                self.send_address_to(cx, node);
            }
        }
    }

    /// Leaves the gossip group, because the node is about to stop.
    fn handle_leave(&mut self, cx: &mut Context) {
        self.is_leaving = true;
        self.own_address.stop_search();
        self.handle_swim_input(cx, swim::Input::Leave);
    }
}

/// Returns whether the members know that this node leaves, or no member remains to be notified.
pub(in crate::node) fn has_left_gossip(cx: &Context) -> bool {
    let Some(swim) = cx.swim.as_deref() else { return true };
    // A fenced member has yielded to another process with the same ID, and sends nothing more.
    matches!(swim.lifecycle(), Lifecycle::Gone | Lifecycle::Fenced)
}

pub(in crate::node) fn gossip_status(cx: &Context) -> Option<GossipStatus> {
    let swim = cx.swim.as_deref()?;
    let now_seconds = cx.now.as_nanos() / NANOS_PER_SECOND;
    let to_status = |member: swim::Member| {
        let changed_at_seconds = u64::from(member.since);
        let time_in_state = Duration::from_secs(now_seconds.saturating_sub(changed_at_seconds));
        GossipMember {
            node: member.record.id,
            address: member.record.address,
            state: member.state,
            epoch: member.record.epoch,
            since: time_in_state,
        }
    };
    let mut members: Vec<GossipMember> = swim.members().map(to_status).collect();
    let member_count = members.len();
    members.sort_unstable_by_key(|member| member.node);
    members.truncate(STATUS_MEMBERS_MAX);
    Some(GossipStatus { lifecycle: swim.lifecycle(), health: swim.health(), total: member_count, members })
}

impl Gossip {
    /// Builds the SWIM configuration of this node.
    pub(in crate::node) fn swim_config(&self, id: NodeId, boot: BootId, metadata: Vec<u8>) -> swim::Config {
        // SWIM's boot number has 32 bits. The lower half is enough to distinguish two starts: it is a counter, or
        // random.
        let swim_boot = u32::try_from(boot.value() & u64::from(u32::MAX)).expect("the lower half fits");
        swim::Config {
            zone: self.zone,
            metadata,
            seeds: self.seeds.iter().cloned().collect(),
            timing: self.timing,
            datagram_max: self.datagram_max,
            ..swim::Config::new(id, self.cluster.clone(), self.address, swim_boot)
        }
    }
}

#[cfg(test)]
mod tests;
