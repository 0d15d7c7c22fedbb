//! Joining a cluster, and the lifecycle of a member.
//!
//! A joining member sends a join request to its seeds, which it knows by name. Each seed responds with its own record,
//! those of a few other members, and the epoch under which it last knew the joining member. A member that has lost its
//! disk can thus choose a higher epoch than the one with which it was declared dead. It learns of all other members
//! through [anti-entropy](super::sync) with a seed. A join therefore costs the seed one response of bounded size, and
//! every other member one update. Until a seed responds, the member retries with exponential backoff, and resolves the
//! seed names again for each attempt.
//!
//! An application that discovers members by other means reports them with [`Input::Met`](super::Input::Met). They are
//! contacted like seeds.
//!
//! A [`Card`] is the record of a member with its inline metadata. Joins share the random stream `rngs.heal` with the healing of
//! network partitions.

use core::net::SocketAddr;
use core::time::Duration;

use super::seeds::Seed;
use super::state::{Joining, Purpose};
use super::table::MemberIndex;
use super::{Answer, Card, Epoch, Event, Lifecycle, Output, Question, Swim, Target};
use crate::base::backoff::{Backoff, with_jitter};
use crate::base::id::{NodeId, PeerName};
use crate::base::time::Instant;

/// Maximum number of other members in the answer to a join request.
const WELCOME_PEERS_MAX: usize = 64;
/// Delay between two join attempts, before jitter.
const JOIN_BACKOFF: Backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(8));

impl Joining {
    pub(super) fn new(seeds: &[PeerName]) -> Joining {
        Joining { seeds: seeds.iter().map(Seed::new).collect(), retry_at: None, attempts: 0 }
    }

    pub(super) fn deadline(&self) -> Option<Instant> {
        self.retry_at
    }

    /// Records that `responder` answered at `address`.
    pub(super) fn record_responder(&mut self, address: SocketAddr, responder: NodeId) {
        for seed in &mut self.seeds {
            seed.record_responder(address, responder);
        }
    }
}

impl Swim {
    /// Resolves all seeds, and schedules the next attempt. `handle_resolved` sends the join requests.
    pub(super) fn begin_join_attempt(&mut self) {
        if self.lifecycle != Lifecycle::Joining {
            return;
        }
        for seed in &mut self.joining.seeds {
            self.outputs.push(Output::Resolve(seed.begin_lookup(self.now)));
        }
        let delay = JOIN_BACKOFF.after_retries(self.joining.attempts);
        self.joining.attempts += 1;
        self.joining.retry_at = Some(self.now + with_jitter(delay, &mut self.rngs.heal));
    }

    pub(super) fn retry_join_if_due(&mut self) {
        if self.joining.retry_at.is_some_and(|retry_at| retry_at <= self.now) {
            self.joining.retry_at = None;
            self.begin_join_attempt();
        }
    }

    /// Stores the addresses of a seed, and contacts those at which no live member is known.
    pub(super) fn handle_resolved(&mut self, name: &PeerName, addresses: Vec<SocketAddr>) {
        let Some(seed_index) = self.joining.seeds.iter().position(|seed| seed.name == *name) else { return };
        // A failed lookup keeps the previous addresses.
        if addresses.is_empty() {
            return;
        }
        let seed = &mut self.joining.seeds[seed_index];
        seed.set_addresses(addresses, self.config.address, &self.table, &mut self.rngs.heal);
        match self.lifecycle {
            Lifecycle::Joining => {
                let candidate_addresses =
                    seed.sample_addresses_without_live_member(&self.table, &mut self.rngs.heal);
                for address in candidate_addresses {
                    // Any member at this address may answer.
                    self.send_join_request(Target { id: None, address });
                }
            }
            Lifecycle::Active | Lifecycle::Isolated => self.ping_seed(seed_index),
            Lifecycle::Idle | Lifecycle::Leaving | Lifecycle::Gone | Lifecycle::Fenced => {}
        }
    }

    /// Sends a join request to a member that the application has discovered, unless it is live at that address.
    ///
    /// A live member is contacted at a different address too. A second process with its ID may run there, and if that
    /// process has no seeds, nothing else would detect it.
    pub(super) fn handle_discovered(&mut self, id: NodeId, address: SocketAddr) {
        let live_address = match self.member(id) {
            Some(member) if member.state.is_live() => Some(member.record.address),
            Some(_) | None => None,
        };
        let is_leaving = self.lifecycle == Lifecycle::Leaving;
        let is_known = id == self.config.id || live_address == Some(address);
        if is_known || is_leaving || self.has_open_join_call(id) {
            return;
        }
        // Given the ID of a live member, the transport would reuse its connection to `live_address`.
        let expected_id = if live_address.is_some() { None } else { Some(id) };
        self.send_join_request(Target { id: expected_id, address });
    }

    fn send_join_request(&mut self, to: Target) {
        let card = self.own_card();
        self.start_call(to, Purpose::Join, Question::Join(card));
    }

    fn own_card(&self) -> Card {
        self.card(MemberIndex::OWN)
    }

    /// Returns the card of a member. Its metadata is empty unless it is known, and short enough to be sent inline.
    pub(super) fn card(&self, index: MemberIndex) -> Card {
        let record = self.table.record(index);
        let metadata = if index == MemberIndex::OWN {
            self.own_inline_metadata()
        } else {
            self.metadata_cache.inline_metadata(&record)
        };
        Card { record, metadata: metadata.unwrap_or_default().to_vec() }
    }

    /// Returns the card of a member, unless its record is outdated.
    ///
    /// A record is outdated if an accusation has raised the member's epoch, and the record for that epoch has not arrived.
    pub(super) fn card_if_current(&self, index: MemberIndex) -> Option<Card> {
        if self.table.entry(index).is_record_outdated { None } else { Some(self.card(index)) }
    }

    /// Applies a card as an Alive claim. `is_first_hand` says that the member has sent its own card. With `should_gossip`, an
    /// accepted claim is passed on to other members.
    pub(super) fn apply_card(&mut self, card: &Card, is_first_hand: bool, should_gossip: bool) {
        let metadata = if card.metadata.is_empty() { None } else { Some(card.metadata.as_slice()) };
        self.apply_alive(&card.record, metadata, is_first_hand, should_gossip);
    }

    /// Answers a join request, and adds the new member to the table.
    pub(super) fn answer_join(&mut self, joiner: NodeId, card: &Card) -> Answer {
        let entry = self.table.find(joiner).map(|index| self.table.entry(index));
        // An entry with another boot number belongs to an earlier process, whose epoch the new one must exceed.
        let previous_epoch_and_boot = match entry {
            Some(entry) if entry.boot != card.record.boot => Some((entry.epoch, entry.boot)),
            Some(_) | None => None,
        };
        if card.record.id == joiner {
            let is_first_hand = true;
            let should_gossip = true;
            self.apply_card(card, is_first_hand, should_gossip);
        } else {
            self.stats.forged += 1;
        }
        let mut cards = vec![self.own_card()];
        let mut sampled_peers: Vec<MemberIndex> = Vec::new();
        // A draw can yield a duplicate or the joining member itself, so there are two draws for each record.
        for _ in 0..(WELCOME_PEERS_MAX * 2) {
            let Some(index) = self.table.random_live(&mut self.rngs.heal) else { break };
            if self.table.entry(index).id() != joiner
                && !sampled_peers.contains(&index)
                && sampled_peers.len() < WELCOME_PEERS_MAX
            {
                sampled_peers.push(index);
            }
        }
        cards.extend(sampled_peers.into_iter().filter_map(|index| self.card_if_current(index)));
        Answer::Welcome { cards, known: previous_epoch_and_boot }
    }

    /// Processes the answer to a join request. `previous_epoch_and_boot` describes an earlier process with this member's ID, if the
    /// responder knows one.
    pub(super) fn handle_welcome(
        &mut self,
        responder: Target,
        responder_id: NodeId,
        cards: Vec<Card>,
        previous_epoch_and_boot: Option<(Epoch, u32)>,
    ) {
        self.joining.record_responder(responder.address, responder_id);
        if let Some((epoch, boot)) = previous_epoch_and_boot {
            let claimed_address = None;
            self.handle_claim_with_own_id(epoch, boot, claimed_address);
        }
        // The responder's own record comes in addition to those of the other members.
        for card in cards.iter().take(WELCOME_PEERS_MAX + 1) {
            let is_first_hand = card.record.id == responder_id;
            let should_gossip = false;
            self.apply_card(card, is_first_hand, should_gossip);
        }
        // Announce this member by gossip, and learn of the remaining members from the responder.
        self.broadcasts.enqueue(&self.table, MemberIndex::OWN);
        self.start_sync(responder);
    }

    /// Updates the lifecycle state, which depends on whether live members are known.
    pub(super) fn update_lifecycle(&mut self) {
        let has_live_peers = !self.table.live_peers().is_empty();
        match self.lifecycle {
            Lifecycle::Idle | Lifecycle::Joining if has_live_peers => {
                self.lifecycle = Lifecycle::Active;
                self.joining.retry_at = None;
            }
            Lifecycle::Active if !has_live_peers => {
                self.lifecycle = Lifecycle::Isolated;
                self.stop_heal_timer();
                self.emit(Event::Isolated);
            }
            Lifecycle::Isolated if has_live_peers => {
                self.lifecycle = Lifecycle::Active;
                self.emit(Event::Reconnected);
            }
            Lifecycle::Idle
            | Lifecycle::Joining
            | Lifecycle::Active
            | Lifecycle::Isolated
            | Lifecycle::Leaving
            | Lifecycle::Gone
            | Lifecycle::Fenced => {}
        }
    }
}
