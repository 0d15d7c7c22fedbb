//! Runs one member with a drawn configuration among peers that send arbitrary messages.
//!
//! The peers use IPv4 and IPv6, and send arbitrary claims, invalid datagrams and floods. The member must drop exactly the
//! invalid datagrams, respond once to each request, stay within its limits, and report events that agree with its
//! table. When the peers fall silent, it must declare them dead and then forget them.
//!
//! A *claim* is a membership update: a member's record, and a state such as alive or dead. The *epoch* is the version of a
//! record. A [`Question`] is a request, and an [`Answer`] its response. Members are numbered by *slot*, and the member under test
//! has slot 0.

mod config;
mod driver;
mod peers;

use core::time::Duration;

use rivven_cluster::id::NodeId;
use rivven_cluster::rng::{Seed, Stream};
use rivven_cluster::swim::{
    Answer, CallId, Card, Input, Kind, Lifecycle, METADATA_INLINE_MAX, METADATA_MAX, Question, Record, State,
    WallSeconds,
};

use self::driver::Driver;
use self::peers::{DIGEST_BUCKETS, KINDS, WALL_START_SECONDS, WEIGHTED_STATES, initial_record};
use super::world::id_of_slot;
use crate::kit::runtime::choice::{below, pick};

/// Maximum number of steps of a seed.
const STEPS_MAX: u64 = 1200;
/// Number of live members above which a run ends early, because its steps are expensive.
const LIVE_MEMBERS_MAX: usize = 2000;

/// Maximum number of datagrams that a member accepts from one peer in one protocol period.
const DATAGRAMS_PER_PERIOD_MAX: usize = 4000;
/// Maximum number of requests that a member opens to peers that it has just met.
const OPEN_REQUESTS_MAX: usize = 64;
/// Maximum number of claims that a member reads from one datagram.
const CLAIMS_PER_DATAGRAM_MAX: usize = 128;
/// Number of tombstones (dead or departed members) that a table may hold, however few members are live.
const TOMBSTONE_CAPACITY_MIN: usize = 4096;
/// Number of tombstones that a large table may hold for each live member.
const TOMBSTONES_PER_LIVE_MEMBER: usize = 4;
/// Number of members after which a response to a digest ends. It still completes its last bucket.
const LISTED_MEMBERS_MAX: usize = 20_000;

/// Number of steps between two floods.
const FLOOD_INTERVAL_STEPS: u64 = 128;
/// Number of steps between two checks of the table in a run with floods, where a check is expensive.
const CHECK_INTERVAL_STEPS: u64 = 64;
/// Maximum number of timers until the member must have forgotten its silent peers.
const TIMERS_UNTIL_FORGOTTEN_MAX: usize = 20_000;
/// ID of all requests of the peers. They need no distinct IDs, because the member responds at once.
const PEER_CALL: CallId = CallId(0);
/// Delay of a timer that fires on time.
const NO_DELAY: Duration = Duration::ZERO;

/// What is wrong with a datagram.
#[derive(Clone, Copy, Debug)]
enum Damage {
    /// It ends in the header or in the body.
    Truncated,
    LastByteMissing,
    Oversized,
    /// The magic, the cluster, the kind or the source is wrong.
    WrongHeaderField,
    OtherMajorVersion,
}

impl Damage {
    /// Draws the damage of a datagram. Most have none.
    fn random(rng: &mut Stream) -> Option<Damage> {
        match rng.below(40) {
            0 => Some(Damage::Truncated),
            1 => Some(Damage::LastByteMissing),
            2 => Some(Damage::Oversized),
            3 => Some(Damage::WrongHeaderField),
            4 => Some(Damage::OtherMajorVersion),
            _ => None,
        }
    }

    fn apply(self, rng: &mut Stream, bytes: &mut Vec<u8>) {
        const MAJOR_VERSION_POSITION: usize = 2;
        /// Positions of the magic, the cluster, the kind and the source.
        const CHECKED_FIELD_POSITIONS: [usize; 4] = [0, 4, 8, 10];
        const HEADER_BYTES: usize = 50;
        const DATAGRAM_BYTES_MAX: usize = 65_000;
        match self {
            Damage::Truncated => bytes.truncate(*pick(rng, &[0, 1, 2, HEADER_BYTES - 1, HEADER_BYTES + 1])),
            Damage::LastByteMissing => {
                bytes.pop();
            }
            Damage::Oversized => bytes.resize(DATAGRAM_BYTES_MAX + 1, 0xff),
            Damage::WrongHeaderField => bytes[*pick(rng, &CHECKED_FIELD_POSITIONS)] ^= 0x80,
            Damage::OtherMajorVersion => bytes[MAJOR_VERSION_POSITION] += 1,
        }
    }
}

/// Runs one seed, and returns a hash of its result. Panics if a rule is violated.
pub(super) fn run_seed(seed: u64) -> u64 {
    let mut driver = Driver::start(Seed::new(seed));
    let has_floods = driver.peers.rng.chance(1, 2);
    for step in 0..STEPS_MAX {
        let is_flood_due = step % FLOOD_INTERVAL_STEPS == FLOOD_INTERVAL_STEPS / 2;
        if has_floods && is_flood_due && !driver.has_stopped() {
            driver.flood();
        }
        let live_count = driver.swim.size();
        if live_count > LIVE_MEMBERS_MAX {
            break;
        }
        driver.step();
        if step % CHECK_INTERVAL_STEPS == 0 || !has_floods {
            driver.check_table();
        }
    }
    if !has_floods {
        driver.run_until_peers_are_forgotten();
    }
    driver.check_table();
    driver.swim.membership_hash() ^ driver.swim.stats().sent_bytes
}

impl Driver {
    /// Performs one random action. The width of each range is the weight of its action.
    fn step(&mut self) {
        let member_to_meet = self.peers.random_peer_or_self();
        match self.peers.rng.below(64) {
            0..=19 => self.fire_timer(NO_DELAY),
            // The timer is ten periods late, as after a pause.
            20 => self.fire_timer(self.config.timing.period * 10),
            21..=28 => self.respond_to_open_request(),
            29..=34 => self.deliver_random_request(),
            35 | 36 => self.meet(member_to_meet),
            37 => self.change_own_record(),
            // The wall clock is correct, or was set back by more than a day.
            38 => {
                let seconds_behind = *pick(&mut self.peers.rng, &[0, 0, 0, 0, 100_000]);
                self.handle(Input::WallClock(WallSeconds(WALL_START_SECONDS - seconds_behind)));
            }
            // Leaving is much rarer than the other actions, because the member never returns.
            39 if self.peers.rng.chance(1, 40) => {
                self.handle(Input::Leave);
            }
            _ => self.deliver_random_datagram(),
        }
    }

    /// Tells the member that it has a connection to the member with this ID.
    fn meet(&mut self, id: NodeId) {
        self.handle(Input::Met { id, address: initial_record(id).address });
    }

    /// Delivers a datagram with drawn claims, which is sometimes damaged.
    fn deliver_random_datagram(&mut self) {
        let peers = &mut self.peers;
        // Rarely, the sender may have the ID of the member itself.
        let from = if peers.rng.chance(1, 16) { peers.random_peer_or_self() } else { peers.random_peer() };
        let mut claims = Vec::new();
        for _ in 0..peers.rng.below(4) {
            let id = peers.random_peer_or_self();
            claims.push((*pick(&mut peers.rng, &WEIGHTED_STATES), peers.random_record(&self.swim, id)));
        }
        let source = peers.random_record(&self.swim, from);
        let kind = *pick(&mut peers.rng, &KINDS);
        let mut bytes = peers.encode_datagram(&source, kind, &claims);
        let damage = Damage::random(&mut peers.rng);
        if let Some(damage) = damage {
            damage.apply(&mut peers.rng, &mut bytes);
        }
        let is_valid = match damage {
            None => true,
            // Every version understands the report of a version mismatch.
            Some(Damage::OtherMajorVersion) => kind == Kind::VersionMismatch,
            Some(
                Damage::Truncated | Damage::LastByteMissing | Damage::Oversized | Damage::WrongHeaderField,
            ) => false,
        };
        let should_accept = is_valid && from != self.config.id && !self.has_stopped();
        let stats_before = self.swim.stats().clone();
        let hash_before = self.swim.membership_hash();
        self.deliver_datagram(from, bytes);
        let is_accepted = self.swim.stats().received != stats_before.received;
        let is_rate_limited = self.swim.stats().flooding > stats_before.flooding;
        assert_eq!(
            is_accepted,
            should_accept && !is_rate_limited,
            "acceptance of {kind:?} with damage {damage:?}"
        );
        assert!(
            is_accepted || self.swim.membership_hash() == hash_before,
            "a dropped datagram changes the table"
        );
    }

    fn deliver_random_request(&mut self) {
        let from = self.peers.random_peer_or_self();
        let question = self.peers.random_question(&self.swim);
        // A second process with the member's ID may only ping it.
        let is_forged = from == self.config.id && question != Question::Ping;
        let joins_as_other_member = matches!(&question, Question::Join(card) if card.record.id != from);
        let must_have_no_effect = is_forged || joins_as_other_member;
        let rate_limited_before = self.swim.stats().flooding;
        let hash_before = self.swim.membership_hash();
        // A member that has stopped does not respond.
        let Some(answer) = self.handle(Input::Asked { call: PEER_CALL, from, question }) else { return };
        let is_rate_limited = self.swim.stats().flooding > rate_limited_before;
        assert_eq!(answer == Answer::Refused, is_forged || is_rate_limited, "{from} gets {answer:?}");
        assert!(
            !must_have_no_effect || self.swim.membership_hash() == hash_before,
            "a forged request changes the table"
        );
    }

    /// Responds to the latest open request, sometimes as the wrong member.
    fn respond_to_open_request(&mut self) {
        let Some(request) = self.open_requests.pop() else { return };
        // The ID is `None` if the member knows only the address of the recipient.
        let from = match request.to.id {
            Some(id) if self.peers.rng.chance(7, 8) => id,
            _ => self.peers.random_peer(),
        };
        let answer = self.peers.random_answer(&self.swim, &request.question);
        self.handle(Input::Answered { call: request.id, from, answer });
    }

    /// Changes the address or the metadata. The epoch must advance exactly if the change is possible.
    fn change_own_record(&mut self) {
        let previous_record = *self.swim.record();
        let is_participating = !self.has_stopped() && self.swim.lifecycle() != Lifecycle::Leaving;
        let is_valid_change = if self.peers.rng.chance(1, 2) {
            let address = initial_record(self.peers.random_peer_or_self()).address;
            self.swim.relocate(self.now, address);
            address != previous_record.address
        } else {
            let lengths = [0, METADATA_INLINE_MAX, METADATA_INLINE_MAX + 1, METADATA_MAX + 1];
            let length = *pick(&mut self.peers.rng, &lengths);
            let metadata = vec![3; length];
            self.handle(Input::Describe(metadata));
            length <= METADATA_MAX
        };
        assert_eq!(
            self.swim.record().epoch > previous_record.epoch,
            is_participating && is_valid_change,
            "change of {previous_record:?}"
        );
    }

    /// Exceeds one random limit of the member. The width of each range is the weight of its flood.
    fn flood(&mut self) {
        let source = initial_record(self.peers.random_peer());
        self.check_table();
        match self.peers.rng.below(40) {
            0 | 1 => self.flood_gossip(&source),
            2..=5 => self.flood_ping_requests(),
            6 => {
                let above_tombstone_capacity = 4400;
                self.flood_claims(State::Dead, above_tombstone_capacity);
            }
            7 => self.flood_table(),
            8..=17 => {
                let state = *pick(&mut self.peers.rng, &WEIGHTED_STATES);
                let slot_count = below(&mut self.peers.rng, 600);
                self.flood_claims(state, slot_count);
            }
            _ => self.flood_new_peers(),
        }
        self.check_table();
    }

    fn flood_gossip(&mut self, source: &Record) {
        let bytes = self.peers.encode_datagram(source, Kind::Gossip, &[]);
        let rate_limited_before = self.swim.stats().flooding;
        for _ in 0..DATAGRAMS_PER_PERIOD_MAX + 1 {
            self.deliver_datagram(source.id, bytes.clone());
        }
        assert!(self.swim.stats().flooding > rate_limited_before, "a peer exceeds the rate limit");
    }

    /// Asks the member to relay hundreds of indirect probes at once.
    fn flood_ping_requests(&mut self) {
        for _ in 0..400 {
            let source = initial_record(self.peers.random_peer());
            let bytes = self.peers.encode_datagram(&source, Kind::PingReq, &[]);
            self.deliver_datagram(source.id, bytes);
        }
    }

    /// Lets the member meet more unknown peers than it may send requests to.
    fn flood_new_peers(&mut self) {
        let open_requests_before = self.open_requests.len();
        let first_unknown_slot = 1000;
        let new_peer_count = OPEN_REQUESTS_MAX + 6;
        for slot in first_unknown_slot..first_unknown_slot + new_peer_count {
            self.meet(id_of_slot(slot));
        }
        assert!(
            self.open_requests.len() <= open_requests_before + OPEN_REQUESTS_MAX,
            "too many requests are open"
        );
        // These requests never get a response.
        self.open_requests.truncate(open_requests_before);
    }

    /// Claims `state` for all peers in the first `slot_count` slots, with more claims per datagram than a member reads.
    fn flood_claims(&mut self, state: State, slot_count: usize) {
        let claims: Vec<_> = (1..slot_count).map(|slot| (state, initial_record(id_of_slot(slot)))).collect();
        let source = initial_record(self.peers.random_peer());
        for chunk in claims.chunks(CLAIMS_PER_DATAGRAM_MAX + 2) {
            let bytes = self.peers.encode_datagram(&source, Kind::Gossip, chunk);
            let live_count_before = self.swim.size();
            self.deliver_datagram(source.id, bytes);
            assert!(
                self.swim.size() <= live_count_before + CLAIMS_PER_DATAGRAM_MAX,
                "too many claims of one datagram are applied"
            );
        }
        let live_count = self.swim.size();
        let dead_count = self.swim.members().count() - live_count;
        assert!(
            dead_count <= TOMBSTONE_CAPACITY_MIN.max(TOMBSTONES_PER_LIVE_MEMBER * live_count),
            "the table holds {dead_count} dead members"
        );
    }

    /// Pushes more records than one response may list, and then sends a digest that differs in all buckets.
    fn flood_table(&mut self) {
        let from = self.peers.random_peer();
        let slot_count = LISTED_MEMBERS_MAX + 1000;
        // A card is a record with its metadata.
        let cards = (1..slot_count)
            .map(|slot| Card { record: initial_record(id_of_slot(slot)), metadata: Vec::new() });
        let exchange = Question::Exchange { wanted: Vec::new(), cards: cards.collect(), accused: Vec::new() };
        for question in [exchange, Question::Digest(vec![0; DIGEST_BUCKETS])] {
            if let Some(Answer::Differences { known: listed_members, .. }) =
                self.handle(Input::Asked { call: PEER_CALL, from, question })
            {
                let last_bucket_allowance = 500;
                assert!(
                    listed_members.len() < LISTED_MEMBERS_MAX + last_bucket_allowance,
                    "a response lists {} members",
                    listed_members.len()
                );
            }
        }
        // A few of the member's own requests get their responses while its table is this large.
        for _ in 0..8 {
            self.respond_to_open_request();
        }
    }

    /// Lets time pass without any input, until the member has forgotten all others.
    fn run_until_peers_are_forgotten(&mut self) {
        let timing = self.config.timing;
        let never_forgets = timing.retention == Duration::MAX || timing.suspicion_min == Some(Duration::MAX);
        if never_forgets {
            return;
        }
        // An earlier step may have set the wall clock back.
        self.handle(Input::WallClock(WallSeconds(WALL_START_SECONDS)));
        for _ in 0..TIMERS_UNTIL_FORGOTTEN_MAX {
            if self.has_stopped() {
                return;
            }
            let knows_only_itself = self.swim.members().count() == 1;
            if knows_only_itself {
                return;
            }
            self.fire_timer(NO_DELAY);
        }
        panic!("at {}, the table still holds {:?}", self.now, self.swim.members().nth(1));
    }
}
