//! The timers of a node, in one list. A part cannot ask for a wake-up without saying what happens then, or the other way
//! round.

use super::Node;
use crate::machine::Machine;
use crate::state_machine::StateMachine;
use crate::time::Instant;

/// The timer of one part of a node.
pub(super) struct Timer<S> {
    /// Returns the next time at which the part has work.
    pub(super) deadline: fn(&Node<S>) -> Option<Instant>,
    /// Does the work that is due. It is also called when only other timers have expired.
    pub(super) handle_timeout: fn(&mut Node<S>),
}

impl<S: StateMachine> Timer<S> {
    /// All timers, in the order in which they are handled.
    pub(super) const ALL: [Timer<S>; 20] = [
        Timer {
            deadline: |node| node.formation.deadline(),
            handle_timeout: |node| node.formation.handle_timeout(node.now),
        },
        Timer {
            deadline: |node| node.raft.as_ref()?.deadline(),
            handle_timeout: |node| node.raft.iter_mut().for_each(|raft| raft.handle_timeout(node.now)),
        },
        Timer { deadline: |node| node.requests.reads.deadline(), handle_timeout: Node::expire_reads },
        Timer { deadline: |node| node.requests.forwards.deadline(), handle_timeout: Node::expire_forwards },
        Timer { deadline: |node| node.transfers.deadline(), handle_timeout: Node::expire_transfers },
        Timer { deadline: |node| node.links.deadline(), handle_timeout: Node::expire_temporary_peers },
        Timer { deadline: |node| node.join_state.deadline(), handle_timeout: Node::announce_if_due },
        Timer {
            deadline: |node| node.member_tracker.deadline(),
            handle_timeout: Node::review_members_if_due,
        },
        Timer { deadline: |node| node.gossip_state.deadline(), handle_timeout: Node::gossip_if_due },
        Timer { deadline: |node| node.heartbeat_timer.deadline(), handle_timeout: Node::beat_if_due },
        Timer { deadline: |node| node.control.deadline(), handle_timeout: Node::review_if_due },
        Timer {
            deadline: |node| node.metadata_watchers.deadline(),
            handle_timeout: Node::expire_metadata_watchers,
        },
        Timer { deadline: Node::lease_deadline, handle_timeout: Node::end_sessions_if_due },
        Timer { deadline: Node::level_deadline, handle_timeout: Node::raise_level_if_new },
        Timer { deadline: Node::rules_deadline, handle_timeout: Node::raise_rules_if_due },
        Timer { deadline: |node| node.comparison.deadline(), handle_timeout: Node::mark_if_due },
        Timer { deadline: |node| node.snapshots.deadline(), handle_timeout: Node::consider_snapshot },
        Timer {
            deadline: |node| node.replica_host.deadline(),
            handle_timeout: |node| node.replica_host.handle_timeout(node.now),
        },
        Timer { deadline: |node| node.leaving.deadline(node.now), handle_timeout: Node::continue_leaving },
        // The drain after the timeout proposes the commands that are due.
        Timer { deadline: |node| node.requests.queued.deadline(), handle_timeout: |_| {} },
    ];
}
