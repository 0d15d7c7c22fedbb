//! Injects messages from *strangers*, which are nodes that run on no host, and invalid messages in the name of real nodes.
//!
//! No such message may stop or depose its recipient, and a flood of senders must not make it dial without a limit.

use bytes::Bytes;
use rivven_cluster::directory::Listing;
use rivven_cluster::formation::{self, FormationState, Refusal, VoterSet};
use rivven_cluster::id::{BootId, LogIndex, NodeId, Token};
use rivven_cluster::node::{CallId, Life, Lineage, Message, Notice, Reply};
use rivven_cluster::primitives::to_usize;
use rivven_cluster::raft::{self, Body, Entry, Position};
use rivven_cluster::session::ClusterTime;
use rivven_cluster::wire::codec;
use serde::Serialize;

use super::fleet::Fleet;
use super::host::{HOST_COUNT, HostNumber, host_address};
use crate::cluster::world::identities::node_id;

/// The first ID that no host gets.
const FIRST_STRANGER_ID: u64 = 1000;
/// Number of senders in a flood, which is more than a node remembers.
const FLOOD_SENDER_COUNT: u64 = 66;
/// Maximum number of non-members that a node dials in order to answer them.
const TEMPORARY_PEERS_MAX: usize = 32;
/// Number of variants of the library's private `Origin` of a lineage: bootstrap, recovery and restore.
const ORIGIN_VARIANT_COUNT: u64 = 3;

/// A lineage (cluster ID and generation) that no cluster of the fleet has.
const UNRELATED_LINEAGE: &str = "00000000beef.0.0";

// The tag of a control entry, and those of the private messages that it can carry.
const CONTROL_TAG: u32 = 6;
const OLDER_CLUSTER_TAG: u32 = 11;
const HELLO_TAG: u32 = 65;
const SUPERSEDED_TAG: u32 = 66;

#[derive(Clone, Copy, Debug)]
enum MessageKind {
    /// The bootstrap greeting of a node with other initial voters.
    FormationGreeting,
    /// The *hello*, in which a node tells a peer its lineage, from a node with another lineage.
    LineageHello,
    /// A Raft heartbeat of a later term.
    Heartbeat,
    /// A member record, from a node that claims to be a member.
    Announcement,
    /// A notice that an older cluster of the same name exists.
    OlderCluster,
    /// A notice that a lineage has superseded the recipient's, although it is not a later generation of it.
    Superseded,
    /// A notice that the recipient was removed, from its own ID or from a stranger.
    Removal,
}

/// Injects messages of a random kind into the node on `host`, and checks that they do no harm.
pub(super) fn inject_random_messages(fleet: &mut Fleet, host: HostNumber) {
    // A node's `standing` is Raft's soft state: its role, term and leader.
    let soft_state_before = fleet.node(host).standing();
    // This check needs a node that has not heard of any stranger yet.
    if !fleet.has_injected_strangers {
        check_other_cluster_is_ignored(fleet, host);
    }
    fleet.has_injected_strangers = true;
    let kind = fleet.pick(&[
        MessageKind::FormationGreeting,
        MessageKind::LineageHello,
        MessageKind::Heartbeat,
        MessageKind::Announcement,
        MessageKind::OlderCluster,
        MessageKind::Superseded,
        MessageKind::Removal,
    ]);
    let senders = match kind {
        // Sometimes the hello claims to come from the recipient itself.
        MessageKind::LineageHello if fleet.rng.chance(1, 3) => vec![fleet.node(host).id()],
        MessageKind::FormationGreeting
        | MessageKind::LineageHello
        | MessageKind::Heartbeat
        | MessageKind::Announcement => {
            let sender_count = fleet.pick(&[1, 1, 1, 1, 1, FLOOD_SENDER_COUNT]);
            let mut strangers: Vec<NodeId> =
                (0..sender_count).map(|number| node_id(FIRST_STRANGER_ID + number)).collect();
            // The first sender repeats its message at the end.
            strangers.push(node_id(FIRST_STRANGER_ID));
            strangers
        }
        MessageKind::OlderCluster | MessageKind::Superseded => vec![fleet.random_node_id()],
        MessageKind::Removal => vec![fleet.node(host).id(), node_id(FIRST_STRANGER_ID)],
    };
    fleet.print_event(host, format_args!("{kind:?} from {senders:?}"));
    let halt_reason_before = fleet.node(host).status().halted;
    let links_max = TEMPORARY_PEERS_MAX + to_usize(HOST_COUNT);
    for from in senders {
        let Some(message) = random_message(fleet, host, from, kind) else { return };
        fleet.inject_message(host, from, message);
        assert_eq!(fleet.node(host).standing(), soft_state_before, "{kind:?} from {from} changes no role");
        assert!(fleet.links[&host].len() <= links_max, "the links of a node are limited");
    }
    assert_eq!(fleet.node(host).status().halted, halt_reason_before, "{kind:?} stops no node");
}

/// Checks that a member ignores a join request or a refusal from a stranger that has named another cluster as its own.
fn check_other_cluster_is_ignored(fleet: &mut Fleet, host: HostNumber) {
    let from = node_id(FIRST_STRANGER_ID);
    let sender_address = host_address(FIRST_STRANGER_ID);
    let other_voters = VoterSet::new([from].into()).expect("not empty");
    let to = fleet.node(host).id();
    // A token identifies the disk of a node. Its value does not matter here.
    let token = Token::new(1);
    let recipient_state = fleet.node(host).status().formation;
    if !matches!(recipient_state, FormationState::Formed(_)) {
        return;
    }
    let (sender_state, follow_up) = if fleet.rng.chance(1, 2) {
        let joining_state = FormationState::Joining { cluster: other_voters, token, repairs: false };
        let listing = Listing { address: sender_address, token, votes: true };
        let join_request = Message::Announce { listing, life: Life::New, proves: None };
        (joining_state, join_request)
    } else {
        let notice = Notice::Refused(Refusal::NotTakenIn { peer: from, reason: String::new() });
        let join_refusal = Message::Notice { to, token: Token::default(), notice };
        (FormationState::Formed(other_voters), join_refusal)
    };
    // The stranger first reports its bootstrap state (`standing`), without a list of voters (`names`).
    let answer = Message::Formation(formation::Message::Answer { standing: sender_state, names: None });
    fleet.inject_message(host, from, answer);
    let refusal_and_indexes = |fleet: &Fleet| (fleet.node(host).status().refusal, fleet.node(host).indexes());
    let observed_before = refusal_and_indexes(fleet);
    fleet.inject_message(host, from, follow_up);
    assert_eq!(
        refusal_and_indexes(fleet),
        observed_before,
        "a node of another cluster changes neither the verdict nor the log"
    );
}

/// Draws a message for the node on `host`. Returns `None` if this kind cannot be checked in the node's present state.
fn random_message(fleet: &mut Fleet, host: HostNumber, from: NodeId, kind: MessageKind) -> Option<Message> {
    let node = fleet.node(host);
    let to = node.id();
    let recipient_lineage = node.lineage();
    let recipient_term = node.standing().map(|soft_state| soft_state.term);
    let is_established_leader = node.has_committed_in_its_term();
    let initial_voters = node.status().formation.cluster().cloned();
    let recipient_address = host_address(host);
    let sender_address = host_address(from.value());
    let mut lineages = fleet.history.lineages.clone();
    lineages.push(UNRELATED_LINEAGE.parse().expect("a valid lineage"));
    Some(match kind {
        MessageKind::FormationGreeting => {
            let sender_voters = VoterSet::new([from].into()).expect("not empty");
            // Only a member runs Raft, and so has a term. To a member, the sender always claims to belong to another cluster.
            let is_member = recipient_term.is_some();
            let sender_state = if !is_member && fleet.rng.chance(1, 2) {
                FormationState::Fresh
            } else {
                FormationState::Formed(sender_voters)
            };
            Message::Formation(formation::Message::Greeting {
                standing: sender_state,
                names: None,
                address: sender_address,
            })
        }
        MessageKind::LineageHello => {
            lineages.retain(|lineage| Some(*lineage) != recipient_lineage);
            let lineage = fleet.pick(&lineages);
            let origin = fleet.rng.below(ORIGIN_VARIANT_COUNT);
            let voters = fleet.pick(&[None, initial_voters]);
            let is_response = false;
            let knows_recipient = true;
            // These are the fields of the library's private `Greeting`, in the order of their encoding.
            let hello =
                (lineage, origin, voters, sender_address, recipient_address, is_response, knows_recipient);
            extension_message(from, HELLO_TAG, &hello)
        }
        // Only a leader knows all members, and can therefore tell that the sender is not a member.
        MessageKind::Heartbeat if !is_established_leader => return None,
        MessageKind::Heartbeat => {
            let body = Body::Heartbeat { commit: LogIndex::new(1), context: Bytes::new() };
            let is_misaddressed = fleet.rng.chance(1, 100);
            let addressee = if is_misaddressed { from } else { to };
            let later_term = recipient_term?.next();
            Message::Raft(raft::Message { to: addressee, term: later_term, body })
        }
        MessageKind::Announcement => {
            let listing = Listing { address: sender_address, token: Token::default(), votes: true };
            Message::Announce { listing, life: Life::Member, proves: None }
        }
        MessageKind::OlderCluster => {
            let older_cluster_member = fleet.random_node_id();
            let is_final = fleet.rng.chance(1, 2);
            extension_message(from, OLDER_CLUSTER_TAG, &(older_cluster_member, is_final))
        }
        MessageKind::Superseded => {
            if let Some(recipient_lineage) = recipient_lineage {
                // A later generation would rightly stop the recipient.
                let is_successor = |lineage: &Lineage| {
                    *lineage != recipient_lineage && lineage.continues(&recipient_lineage)
                };
                lineages.retain(|lineage| !is_successor(lineage));
            }
            extension_message(from, SUPERSEDED_TAG, &fleet.pick(&lineages))
        }
        MessageKind::Removal => Message::Dismissed { node: to },
    })
}

/// Encodes a message that [`Message`] has no variant for. It travels as a control entry in a forwarded reply.
fn extension_message(from: NodeId, tag: u32, fields: &impl Serialize) -> Message {
    let content = codec::encode(&(CONTROL_TAG, ClusterTime::default(), tag, fields));
    let reply = Reply::Entries(vec![Entry::of_command(Position::default(), content)]);
    // The call is a placeholder: the recipient has not forwarded any request.
    let call = CallId { node: from, boot: BootId::new(1), number: 0 };
    Message::Forwarded { call, reply: Box::new(reply) }
}
