//! Cluster bootstrap: how nodes form a new cluster exactly once.
//!
//! # The problem
//!
//! Each node's configuration lists its peers by address. Before the first election, all nodes must agree on the set of
//! voters, because quorums of *different* voter sets need not intersect. In addition, a node whose disk was wiped must
//! not vote again under its old ID, because it has forgotten its earlier votes.
//!
//! Two simple approaches fail. If nodes trust their configuration, two files that differ in one line can cause a split
//! brain. If nodes bootstrap as soon as all peers are reachable, a wiped node does so too, and starts from an empty
//! log.
//!
//! # The protocol
//!
//! A node's ID comes from its certificate, so a node knows the complete voter set once it has identified the node at
//! every listed address. Nodes then exchange the voter sets that they found, and *pledge* to bootstrap with that set
//! and no other. A node persists each state before it reports that state to a peer:
//!
//! ```text
//!   Fresh ──all peers list the same voters──► Pledged(voters) ──all pledged the same──► Formed(voters)
//!     │                                           └─────────one peer Formed the same──────┘
//!     └──a peer belongs to a cluster without us──► Joining ──added, and a snapshot saved──► Joined
//!   Damaged ──a peer belongs to a cluster─────────────┘
//! ```
//!
//! A cluster is identified by its initial voters, so a variable called `cluster` is a [`VoterSet`]. The messages call a node's
//! state its `standing`, and the voters that its configuration lists its `names`. An address is a [`PeerName`]. A [`Refusal`] is
//! the reason why a node can neither bootstrap nor join, and `Joining::repairs` means that the node joins to repair its disk.
//!
//! A node becomes `Formed` only after all voters have pledged the same set, and a pledge is never withdrawn. A `Formed`
//! node therefore knows that every voter once persisted a pledge. If a `Fresh` node finds a cluster that counts it
//! among its initial voters, it must have lost its disk, and it is rejected.
//!
//! A wiped node always detects this, because a node pledges only after *every* listed peer has informed this process
//! that it is not `Formed`. If the node voted before it lost its disk, it voted for or together with a `Formed` peer,
//! and that peer reports its state. The rejection is durable: the node stays `Joining`, and the cluster accepts no
//! other disk under the ID of a member.
//!
//! # A founding record
//!
//! The `init` command writes a *founding record* into the new store before the node ever starts: the state `Pledged`, with
//! node 1 as the only voter. A node that is [restricted](Founding) to such a record never pledges on its own, so it cannot
//! bootstrap a second cluster after it has lost its disk.
//!
//! # A node without peers or record
//!
//! The first node of a cluster may list no peers, because the others joined later. If that node loses its disk, no
//! listed peer can warn it, but the other members keep dialing it and send it greetings. A `Fresh` node therefore waits
//! for [`LISTENING_TIME`] before it pledges, which is longer than the interval between a member's attempts to reach it.
//! A message from a member restarts the wait. If the message identifies the member's cluster, it has the same effect as
//! one from a listed peer. A pause of the process also restarts the wait, because a paused node answers no handshake.
//!
//! The members may dial the wrong host: a node that restarts elsewhere gets a new IP address, and DNS caches return the
//! old one for some time. A node can therefore be configured to [verify its address](Formation::proving_address) by
//! dialing its own DNS name. It does not bootstrap a cluster until that succeeds. If the check succeeds after a
//! failure, the node waits longer, because other hosts may still have the old address cached.
//!
//! # What the wait allows for
//!
//! The wait of a node without peers allows for a DNS lookup of 50 ms and a round-trip time of 200 ms, or of 100 ms if
//! the first handshake packet is lost. A member can still be too late if the node crashed during their handshake, or if
//! the member is paused. A pause of the node itself restarts the wait, up to eight times, but can go unnoticed unless
//! it exceeds the longest election timeout by 250 ms. If the node's IP address has changed, DNS caches must also expire
//! within 35 s.
//!
//! # Reading the source
//!
//! All transitions of the bootstrap are in one `match`, in `Formation::next_state`. This protocol only tracks the bootstrap
//! state. `node/membership/join/mod.rs` explains how a cluster admits a node that is `Joining`.

mod refusal;
mod state;

use core::time::Duration;
use std::collections::{BTreeSet, VecDeque};

use serde::{Deserialize, Serialize};

use crate::base::backoff::{Backoff, with_jitter};
use crate::base::id::{NodeId, PeerName, Token};
use crate::base::machine::Machine;
use crate::base::rng::{Seed, Stream};
use crate::base::sorted_map::SortedMap;
use crate::base::time::Instant;

pub use self::refusal::Refusal;
pub use self::state::Founding;
pub use self::state::{FormationState, VoterSet};

/// How long a fresh node waits to be contacted by an existing cluster before it bootstraps a new one.
///
/// Members dial a restarted node within 1.85 s, even if their connections to its previous process have to time out first.
/// The rest is for DNS resolution and three round trips, of which the handshake takes two.
pub const LISTENING_TIME: Duration = Duration::from_millis(2500);
/// How long a node without peers waits for DNS caches to expire after its own name failed to reach it.
///
/// Kubernetes caches DNS records for 30 s.
pub const NAME_CACHE_TIME: Duration = Duration::from_secs(35);
/// Lateness of a timer above which the process counts as paused.
const TIMER_LATENESS_MAX: Duration = Duration::from_millis(250);
/// Number of pauses that restart the wait for an existing cluster. Further ones do not, so that a host that is always slow
/// still bootstraps.
const PAUSES_MAX: u8 = 8;
/// Interval between two greetings to a peer.
const GREETING_BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(1));

/// Renamed to [`FormationState`].
#[deprecated(note = "renamed to `FormationState`")]
pub type Standing = FormationState;

/// A message of the bootstrap protocol. Members of a cluster also exchange these with nodes that start later.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub enum Message {
    /// Reports the sender's state, and asks for the receiver's state.
    Greeting {
        /// State of the sender.
        standing: FormationState,
        /// Voters according to the sender's list of peers; `None` until it has identified all of them.
        names: Option<VoterSet>,
        /// Address at which the sender can be reached.
        address: PeerName,
    },
    /// Reports the sender's state, in response to a greeting.
    Answer {
        /// State of the sender.
        standing: FormationState,
        /// Voters according to the sender's list of peers; `None` until it has identified all of them.
        names: Option<VoterSet>,
    },
}

impl Message {
    /// Returns the bootstrap state of the sender.
    #[must_use]
    pub fn standing(&self) -> &FormationState {
        match self {
            Message::Greeting { standing, .. } | Message::Answer { standing, .. } => standing,
        }
    }
}

/// Recipient of a message.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub enum Addressee {
    /// The node that listens at this address.
    Address(PeerName),
    /// A node that has sent a message to this one.
    Node(NodeId),
}

/// An input to [`Formation`].
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Input {
    /// The node at a listed address was identified by its certificate.
    Identified {
        /// The listed address.
        name: PeerName,
        /// ID of the node at this address.
        node: NodeId,
    },
    /// A message from another node has arrived.
    Message {
        /// ID of the sender, from its certificate.
        from: NodeId,
        /// Content of the message.
        message: Message,
    },
    /// The last [`Output::Record`] is durable.
    Recorded,
    /// The cluster that this node is joining has admitted it.
    TakenIn,
    /// The cluster has removed this node.
    PutOut,
    /// The cluster that this node is joining has rejected it.
    Refused(Refusal),
}

/// An action that [`Formation`] requests from its driver.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub enum Output {
    /// Persist this state, then pass in [`Input::Recorded`]. No further `Record` is emitted until then.
    Record(FormationState),
    /// Send this message.
    Send {
        /// Recipient of the message.
        to: Addressee,
        /// Content of the message.
        message: Message,
    },
    /// Report why the node cannot bootstrap or join a cluster. The same reason is not emitted twice in a row.
    Refused(Refusal),
}

/// Progress of a node without peers in verifying that its advertised address leads to itself.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
enum AddressProof {
    /// The node does not have to verify its address.
    Assumed,
    /// The node has not reached itself at its address yet. `has_failed` is set once an attempt has failed.
    Unproved { has_failed: bool },
    /// The node has reached itself at its address.
    Proved,
}

/// What a peer has last reported about itself.
#[derive(Clone, Debug, Deserialize, Serialize)]
struct PeerReport {
    state: FormationState,
    /// Voters according to its list of peers; `None` until it has identified all of them.
    voters: Option<VoterSet>,
}

/// A cluster that has formed already.
struct ExistingCluster {
    /// The member that has reported it.
    member: NodeId,
    initial_voters: VoterSet,
}

/// The sans-IO protocol that bootstraps a new cluster or discovers an existing one to join.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct Formation {
    id: NodeId,
    /// Address that this node advertises.
    address: PeerName,
    /// Addresses of the peers that the configuration lists.
    peers: BTreeSet<PeerName>,
    /// Current state, which is durable.
    state: FormationState,
    /// Next state, which is being written to disk.
    pending_state: Option<FormationState>,
    /// ID of the node at each listed address, as far as it is known from its certificate.
    identified_peers: SortedMap<PeerName, NodeId>,
    /// Last report of each identified peer.
    reports: SortedMap<NodeId, PeerReport>,
    /// The last cluster member that has reported its state without being a listed peer, and the initial voters of its
    /// cluster. Such a member can only know this node's address from an earlier membership.
    claimed_by: Option<(NodeId, VoterSet)>,
    /// The last node that has treated this fresh node as a member, by sending it a message that is meant for members. Unlike
    /// `claimed_by`, this does not identify the sender's cluster.
    addressed_by: Option<NodeId>,
    /// Whether this node has verified that `address` leads to itself.
    own_address: AddressProof,
    /// Whether a fresh node may pledge to bootstrap a cluster.
    may_pledge: bool,
    /// Time that the node waits for DNS caches to expire, after it had failed to reach itself at its address.
    dns_cache_time: Duration,
    /// Time that a fresh node *listens*: waits to be contacted by an existing cluster.
    listening_time: Duration,
    /// End of the wait for an existing cluster.
    listening_deadline: Instant,
    /// Number of process pauses that may still postpone `listening_deadline`. It is 0 until the detection of pauses is enabled.
    pauses_left: u8,
    /// Last reported reason why the node cannot bootstrap or join. `None` if nothing prevents it.
    refusal: Option<Refusal>,
    now: Instant,
    next_greeting_at: Instant,
    /// Current backoff between greetings, before jitter.
    greeting_interval: Duration,
    jitter_rng: Stream,
    /// Source of the token that identifies this node's disk when it joins a cluster.
    token_rng: Stream,
    outputs: VecDeque<Output>,
}

impl Formation {
    /// Starts the protocol from the persisted `state`.
    ///
    /// `address` is the address that this node advertises. `peers` are the addresses of all other initial voters, or of
    /// some members of an existing cluster.
    #[must_use]
    pub fn start(
        id: NodeId,
        address: PeerName,
        peers: BTreeSet<PeerName>,
        state: FormationState,
        seed: Seed,
        now: Instant,
    ) -> Formation {
        let mut formation = Formation {
            id,
            address,
            peers,
            state,
            pending_state: None,
            identified_peers: SortedMap::new(),
            reports: SortedMap::new(),
            claimed_by: None,
            addressed_by: None,
            own_address: AddressProof::Assumed,
            may_pledge: true,
            dns_cache_time: Duration::ZERO,
            listening_time: LISTENING_TIME,
            listening_deadline: now + LISTENING_TIME,
            // `enable_pause_detection` raises this.
            pauses_left: 0,
            refusal: None,
            now,
            next_greeting_at: now,
            greeting_interval: GREETING_BACKOFF.min,
            jitter_rng: seed.stream("formation greeting", 0),
            token_rng: seed.stream("formation token", 0),
            outputs: VecDeque::new(),
        };
        formation.advance();
        formation.repeat_earlier_refusal();
        formation
    }

    /// Reports again why the node cannot form a cluster, if an earlier process was rejected because its disk was
    /// empty.
    fn repeat_earlier_refusal(&mut self) {
        // An initial voter that joins its own cluster without a damaged disk to repair (`repairs`) must have been wiped.
        if let FormationState::Joining { cluster: their_voters, repairs: false, .. } = &self.state
            && their_voters.contains(self.id)
        {
            self.report_refusal(Refusal::WasWiped { theirs: their_voters.clone() });
        }
    }

    /// Keeps a fresh node from bootstrapping a cluster, unless `bootstrap_policy` is unrestricted.
    pub(crate) fn with_bootstrap_policy(self, bootstrap_policy: Founding) -> Formation {
        Formation { may_pledge: bootstrap_policy == Founding::Unrestricted, ..self }
    }

    /// Sets how long the node waits to be contacted by an existing cluster. The default is [`LISTENING_TIME`].
    #[must_use]
    pub fn listening_for(mut self, time: Duration) -> Formation {
        self.listening_time = time;
        self.listening_deadline = self.now + time;
        self.advance();
        self
    }

    /// Requires a node without peers to reach itself at its advertised address before it bootstraps a cluster.
    ///
    /// The driver reports success with [`Input::Identified`]. If an attempt fails first, the node waits for
    /// `dns_cache_time` after the successful one, because other hosts may still have its old address in their DNS caches.
    /// This has no effect unless the node has no peers and is [`Fresh`](FormationState::Fresh).
    #[must_use]
    pub fn proving_address(mut self, dns_cache_time: Duration) -> Formation {
        self.dns_cache_time = dns_cache_time;
        if self.peers.is_empty() && self.state == FormationState::Fresh {
            self.own_address = AddressProof::Unproved { has_failed: false };
        }
        self
    }

    /// Returns whether the driver must dial this node's own address to verify it.
    #[must_use]
    pub fn proves_address(&self) -> bool {
        matches!(self.own_address, AddressProof::Unproved { .. }) && self.state == FormationState::Fresh
    }

    /// Reports that an attempt to connect to the address `name` failed.
    pub fn note_unreached(&mut self, now: Instant, name: &PeerName) {
        self.set_time(now);
        if self.proves_address() && *name == self.address {
            self.own_address = AddressProof::Unproved { has_failed: true };
            self.advance();
        }
    }

    /// Reports that `from` sent a message that is meant for cluster members, and so considers this node a member.
    pub fn note_member(&mut self, now: Instant, from: NodeId) {
        self.set_time(now);
        if self.state == FormationState::Fresh {
            self.addressed_by = Some(from);
            self.listening_deadline = self.listening_deadline.max(now + self.listening_time);
            self.advance();
        }
    }

    /// Lets pauses of the process restart the wait for an existing cluster. This is not the default, because a caller that skips
    /// the wait with one jump in time would look paused.
    pub(crate) fn enable_pause_detection(&mut self) {
        self.pauses_left = PAUSES_MAX;
    }

    /// Returns whether a pause would restart the wait. A node with peers relies on their answers, and not on silence.
    pub(crate) fn would_pause_restart_wait(&self) -> bool {
        self.is_listening() && self.peers.is_empty() && self.pauses_left > 0
    }

    /// Restarts the wait if a timer of the node is so late that the process must have been paused.
    ///
    /// DNS caches expire during a pause, too, so the wait for them does not restart.
    pub(crate) fn on_timer_lateness(&mut self, now: Instant, lateness: Duration) {
        let new_deadline = now + self.listening_time;
        if self.would_pause_restart_wait()
            && lateness > TIMER_LATENESS_MAX
            && new_deadline > self.listening_deadline
        {
            self.pauses_left -= 1;
            self.listening_deadline = new_deadline;
        }
    }

    /// Returns whether the node is fresh, and still waits to be contacted by an existing cluster.
    fn is_listening(&self) -> bool {
        self.state == FormationState::Fresh
            && self.pending_state.is_none()
            && self.now < self.listening_deadline
    }

    /// Returns the persisted bootstrap state.
    #[must_use]
    pub fn standing(&self) -> &FormationState {
        &self.state
    }

    /// Returns whether the node may still become an initial member of a new cluster.
    pub(crate) fn is_bootstrapping(&self) -> bool {
        self.state.is_bootstrapping()
    }

    /// Returns why the node cannot bootstrap or join a cluster, if anything prevents it.
    #[must_use]
    pub fn refusal(&self) -> Option<&Refusal> {
        self.refusal.as_ref()
    }

    /// Checks the invariants, which must hold after every step.
    ///
    /// # Panics
    ///
    /// Panics if an invariant is violated, which indicates a bug in this crate.
    pub fn assert_invariants(&self) {
        assert!(
            self.identified_peers.keys().all(|address| self.peers.contains(address)),
            "only listed peers count"
        );
        if let Some(pending_state) = &self.pending_state {
            assert_ne!(pending_state, &FormationState::Fresh, "a pledge is never taken back");
            let has_no_cluster_or_is_being_removed =
                self.state.cluster().is_none() || *pending_state == FormationState::Removed;
            assert!(has_no_cluster_or_is_being_removed, "a node leaves its cluster only by being removed");
        }
    }

    /// Moves to the next state if the rules allow it. Otherwise reports what prevents it, if anything does.
    fn advance(&mut self) {
        if self.pending_state.is_some() {
            return;
        }
        match self.next_state() {
            Ok(Some(next_state)) => self.persist(next_state),
            // A joining node keeps its refusal until the cluster sends another one.
            Ok(None) if matches!(self.state, FormationState::Joining { .. }) => {}
            Ok(None) => self.refusal = None,
            Err(refusal) => {
                if let Refusal::DiskWiped { theirs: their_voters, .. } = &refusal {
                    // The refusal must be durable, as the state `Joining`. Otherwise the node would bootstrap a second
                    // cluster if it restarted without a connection to the first. The leader rejects a joining node that has
                    // a member's ID and another disk.
                    let cluster = their_voters.clone();
                    let token = self.draw_disk_token();
                    self.persist(FormationState::Joining { cluster, token, repairs: false });
                }
                self.report_refusal(refusal);
            }
        }
    }

    fn persist(&mut self, next_state: FormationState) {
        self.pending_state = Some(next_state.clone());
        self.outputs.push_back(Output::Record(next_state));
        self.refusal = None;
    }

    fn report_refusal(&mut self, refusal: Refusal) {
        if self.refusal.as_ref() != Some(&refusal) {
            self.refusal = Some(refusal.clone());
            self.outputs.push_back(Output::Refused(refusal));
        }
    }

    /// Returns whether the node belongs to a cluster, is joining one, or was removed, so that no report of a peer matters.
    fn is_past_bootstrap(&self) -> bool {
        self.state.cluster().is_some()
            || matches!(self.state, FormationState::Joining { .. } | FormationState::Removed)
    }

    /// Applies the rules: returns the next state, or `None` if the node has to wait.
    fn next_state(&mut self) -> Result<Option<FormationState>, Refusal> {
        if self.is_past_bootstrap() {
            return Ok(None);
        }
        // An error in the list of peers prevents a bootstrap but not a join, so only the arms that bootstrap return it. For
        // example, the address of a lost member may now belong to the node that replaces it.
        let voters_or_refusal = self.configured_voters();
        match &self.state {
            FormationState::Damaged => {
                let Some(ExistingCluster { initial_voters: cluster, .. }) = self.find_existing_cluster()
                else {
                    return Err(Refusal::Damaged);
                };
                Ok(Some(FormationState::Joining { cluster, token: self.draw_disk_token(), repairs: true }))
            }
            FormationState::Fresh => {
                if let Some(ExistingCluster { member, initial_voters: cluster }) =
                    self.find_existing_cluster()
                {
                    // The cluster has formed, so each of its initial voters once had a durable pledge. This node has
                    // none.
                    if cluster.contains(self.id) {
                        return Err(Refusal::DiskWiped { peer: member, theirs: cluster });
                    }
                    return Ok(Some(FormationState::Joining {
                        cluster,
                        token: self.draw_disk_token(),
                        repairs: false,
                    }));
                }
                let Some(configured_voters) = voters_or_refusal? else { return Ok(None) };
                if !self.may_pledge {
                    return Ok(None);
                }
                let all_voters_agree = self.do_all_voters_agree(&configured_voters)?;
                if self.now < self.listening_deadline {
                    return match self.addressed_by {
                        Some(peer) => Err(Refusal::KnownAsMember { peer }),
                        None => Ok(None),
                    };
                }
                match self.own_address {
                    AddressProof::Assumed | AddressProof::Proved => {}
                    AddressProof::Unproved { has_failed: false } => return Ok(None),
                    AddressProof::Unproved { has_failed: true } => {
                        return Err(Refusal::NotAtItsAddress { address: self.address.clone() });
                    }
                }
                Ok(all_voters_agree.then_some(FormationState::Pledged(configured_voters)))
            }
            FormationState::Pledged(pledged_voters) => {
                if let Some(configured_voters) = voters_or_refusal?
                    && *pledged_voters != configured_voters
                {
                    return Err(Refusal::PledgedToOthers {
                        pledged: pledged_voters.clone(),
                        found: configured_voters,
                    });
                }
                let may_form = self.may_form_cluster(pledged_voters)?;
                Ok(may_form.then(|| FormationState::Formed(pledged_voters.clone())))
            }
            FormationState::Formed(_)
            | FormationState::Joined { .. }
            | FormationState::Joining { .. }
            | FormationState::Removed => Ok(None),
        }
    }

    /// Returns the voters according to the list of peers; `None` until all of them are identified.
    fn configured_voters(&self) -> Result<Option<VoterSet>, Refusal> {
        let mut address_by_node: SortedMap<NodeId, &PeerName> = SortedMap::new();
        for (address, node) in &self.identified_peers {
            if *node == self.id {
                return Err(Refusal::PeerIsSelf { name: address.clone(), node: *node });
            }
            if let Some(first_address) = address_by_node.insert(*node, address) {
                return Err(Refusal::SamePeerTwice {
                    first: first_address.clone(),
                    second: address.clone(),
                    node: *node,
                });
            }
        }
        if self.identified_peers.len() < self.peers.len() {
            return Ok(None);
        }
        Ok(VoterSet::new(address_by_node.into_keys().chain([self.id]).collect()))
    }

    /// Returns a cluster that a listed peer belongs to, or else the cluster of a member that knows this node from before.
    fn find_existing_cluster(&self) -> Option<ExistingCluster> {
        for (peer, report) in &self.reports {
            if let Some(cluster) = report.state.cluster() {
                return Some(ExistingCluster { member: *peer, initial_voters: cluster.clone() });
            }
        }
        let (member, initial_voters) = self.claimed_by.clone()?;
        Some(ExistingCluster { member, initial_voters })
    }

    /// Draws the token that identifies this disk. Setting the lowest bit keeps it from being 0, which is the initial
    /// voters' token.
    fn draw_disk_token(&mut self) -> Token {
        Token::new(self.token_rng.draw() | 1)
    }

    /// Returns whether all other voters list `our_voters`, or have pledged to them. Fails if a peer reports different voters.
    fn do_all_voters_agree(&self, our_voters: &VoterSet) -> Result<bool, Refusal> {
        let mut agreeing_voters = BTreeSet::from([self.id]);
        for (peer, report) in &self.reports {
            let their_voters = match &report.state {
                FormationState::Pledged(their_voters) => Some(their_voters),
                FormationState::Fresh => report.voters.as_ref(),
                // The peer is or was part of another cluster, or is joining one, so it bootstraps none.
                FormationState::Formed(_)
                | FormationState::Joining { .. }
                | FormationState::Joined { .. }
                | FormationState::Damaged
                | FormationState::Removed => None,
            };
            match their_voters {
                Some(their_voters) if their_voters == our_voters => {
                    agreeing_voters.insert(*peer);
                }
                Some(their_voters) => {
                    let their_voters = their_voters.clone();
                    let our_voters = our_voters.clone();
                    return Err(Refusal::OtherVoters { peer: *peer, theirs: their_voters, ours: our_voters });
                }
                None => {}
            }
        }
        Ok(our_voters.voters().iter().all(|voter| agreeing_voters.contains(voter)))
    }

    /// Returns whether all voters have pledged to `our_voters`, or a peer already belongs to that cluster. Fails if a peer
    /// reports different voters.
    fn may_form_cluster(&self, our_voters: &VoterSet) -> Result<bool, Refusal> {
        let mut pledged_voters = BTreeSet::from([self.id]);
        for (peer, report) in &self.reports {
            match &report.state {
                FormationState::Formed(their_voters)
                | FormationState::Joined { cluster: their_voters, .. }
                    if their_voters == our_voters =>
                {
                    return Ok(true);
                }
                FormationState::Pledged(their_voters) if their_voters == our_voters => {
                    pledged_voters.insert(*peer);
                }
                FormationState::Formed(their_voters)
                | FormationState::Joined { cluster: their_voters, .. }
                | FormationState::Pledged(their_voters) => {
                    let their_voters = their_voters.clone();
                    let our_voters = our_voters.clone();
                    return Err(Refusal::OtherVoters { peer: *peer, theirs: their_voters, ours: our_voters });
                }
                FormationState::Fresh
                | FormationState::Joining { .. }
                | FormationState::Damaged
                | FormationState::Removed => {}
            }
        }
        Ok(our_voters.voters().iter().all(|voter| pledged_voters.contains(voter)))
    }

    fn handle_message(&mut self, from: NodeId, message: Message) {
        let report = match message {
            Message::Greeting { standing: state, names: voters, .. } => {
                let answer = Message::Answer { standing: self.state.clone(), names: self.reported_voters() };
                self.outputs.push_back(Output::Send { to: Addressee::Node(from), message: answer });
                PeerReport { state, voters }
            }
            Message::Answer { standing: state, names: voters } => PeerReport { state, voters },
        };
        // Only listed peers take part in the bootstrap, so their list limits the size of `reports`.
        let is_listed_peer = self.identified_peers.values().any(|node| *node == from);
        if is_listed_peer {
            self.reports.insert(from, report);
        } else if let Some(cluster) = report.state.cluster() {
            self.claimed_by = Some((from, cluster.clone()));
        }
    }

    /// Returns the voters that this node reports to its peers. A node that may not pledge reports none.
    fn reported_voters(&self) -> Option<VoterSet> {
        if !self.may_pledge {
            return None;
        }
        // If the list of peers is invalid, the node reports no voters. `next_state` returns the refusal.
        self.configured_voters().unwrap_or(None)
    }

    /// Returns the message that tells a peer this node's state, and asks for the peer's.
    pub(crate) fn greeting(&self) -> Message {
        Message::Greeting {
            standing: self.state.clone(),
            names: self.reported_voters(),
            address: self.address.clone(),
        }
    }

    fn send_greeting(&mut self, address: PeerName) {
        let message = self.greeting();
        self.outputs.push_back(Output::Send { to: Addressee::Address(address), message });
    }

    fn send_greetings(&mut self) {
        for address in self.peers.clone() {
            self.send_greeting(address);
        }
        self.next_greeting_at = self.now + with_jitter(self.greeting_interval, &mut self.jitter_rng);
        self.greeting_interval = GREETING_BACKOFF.delay_after(self.greeting_interval);
    }

    /// Makes the next greeting due at once, and restarts the backoff.
    fn reset_greeting_backoff(&mut self) {
        self.greeting_interval = GREETING_BACKOFF.min;
        self.next_greeting_at = self.next_greeting_at.min(self.now);
    }

    /// Returns the time of the next greeting to the listed peers; `None` if this node no longer needs them.
    fn greeting_deadline(&self) -> Option<Instant> {
        if self.is_past_bootstrap() || self.peers.is_empty() { None } else { Some(self.next_greeting_at) }
    }

    /// Handles the identification of the node that answers at this node's own address.
    fn on_own_address_identified(&mut self, node: NodeId) {
        if node != self.id {
            self.own_address = AddressProof::Unproved { has_failed: true };
            return;
        }
        if let AddressProof::Unproved { has_failed: true } = self.own_address {
            // Other hosts may still have the old IP address cached.
            self.listening_deadline = self.listening_deadline.max(self.now + self.dns_cache_time);
        }
        self.own_address = AddressProof::Proved;
    }

    fn set_time(&mut self, now: Instant) {
        assert!(now >= self.now, "time went back from {} to {now}", self.now);
        self.now = now;
    }
}

impl Machine for Formation {
    type Input = Input;
    type Output = Output;

    fn handle(&mut self, now: Instant, input: Input) {
        self.set_time(now);
        match input {
            Input::Identified { name: address, node } => {
                let is_member = self.state.cluster().is_some();
                if is_member && node != self.id {
                    // The node at this address may have lost its disk, or belong to another cluster.
                    self.send_greeting(address.clone());
                }
                if self.proves_address() && address == self.address {
                    self.on_own_address_identified(node);
                }
                if self.peers.contains(&address) {
                    self.identified_peers.insert(address, node);
                    self.reset_greeting_backoff();
                }
            }
            Input::Message { from, message } => self.handle_message(from, message),
            // The cluster has admitted this node.
            Input::TakenIn => {
                if self.pending_state.is_none()
                    && let FormationState::Joining { cluster, token, .. } = &self.state
                {
                    let cluster = cluster.clone();
                    let token = *token;
                    self.persist(FormationState::Joined { cluster, token });
                }
            }
            // The cluster has removed this node.
            Input::PutOut => {
                if self.pending_state.is_none() && self.state.cluster().is_some() {
                    self.persist(FormationState::Removed);
                }
            }
            Input::Refused(refusal) => {
                // `OtherDisk` must not replace `DiskWiped`, which tells the operator more about the same problem.
                let is_less_specific = matches!(refusal, Refusal::OtherDisk { .. })
                    && matches!(self.refusal, Some(Refusal::DiskWiped { .. }));
                if matches!(self.state, FormationState::Joining { .. }) && !is_less_specific {
                    self.report_refusal(refusal);
                }
            }
            Input::Recorded => {
                if let Some(persisted_state) = self.pending_state.take() {
                    self.state = persisted_state;
                    self.reset_greeting_backoff();
                }
            }
        }
        self.advance();
    }

    fn handle_timeout(&mut self, now: Instant) {
        self.set_time(now);
        if self.greeting_deadline().is_some_and(|deadline| deadline <= now) {
            self.send_greetings();
        }
        if self.listening_deadline <= now {
            self.advance();
        }
    }

    fn poll(&mut self) -> Option<Output> {
        self.outputs.pop_front()
    }

    fn deadline(&self) -> Option<Instant> {
        let listening_deadline = self.is_listening().then_some(self.listening_deadline);
        [self.greeting_deadline(), listening_deadline].into_iter().flatten().min()
    }
}

#[cfg(test)]
mod tests;
