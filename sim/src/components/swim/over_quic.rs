//! Runs a few [`SwimNode`]s with their driver, quinn and TLS, on one host or on several, over IPv4 or IPv6.
//!
//! After each start, crash, departure or change of metadata, the members must agree on who is alive, and on the metadata.
//! A misconfigured member either does not start, or stays alone and reports the reason. A *clone*, which is a second process
//! with the certificate of a running member, must be reported, too.

use core::time::Duration;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use rivven_cluster::node::Caller;
use rivven_cluster::quic::{Identity, SwimNodeError};
use rivven_cluster::rng::{Seed, Stream};
use rivven_cluster::sorted_map::SortedMap;
use rivven_cluster::swim::{DialFailure, Event, METADATA_MAX, State};
use rivven_cluster::{SwimConfig, SwimNode};
use tokio::time::{sleep, timeout};

use crate::cluster::world::identities::{authority, credentials, node_id};
use crate::components::wire::{ALL_SOCKETS_NAME, Wire, run_with_paused_clock};
use crate::kit::runtime::choice::{below, pick};

/// Time in which the members must agree: the longest suspicion timeout, plus some protocol periods.
const AGREEMENT_TIMEOUT: Duration = Duration::from_secs(60);
const BANDWIDTH_MBPS: u64 = 100;

// Each member has a number, from which its ID, its IP address and its port follow. The regular members are 1 to 5.
/// The member that is never stopped.
const FIRST_MEMBER: u8 = 1;
const MISCONFIGURED_MEMBER: u8 = 6;
/// The clone of the first member takes only its address from this number.
const CLONE_MEMBER: u8 = 7;

/// Index of the certificate authority that the members trust.
const TRUSTED_AUTHORITY: usize = 0;
/// Index of a certificate authority that they do not trust.
const OTHER_AUTHORITY: usize = 1;

/// What happens to a running member.
#[derive(Clone, Copy)]
enum Disturbance {
    Crash,
    Leave,
    ChangeMetadata,
}

/// The disturbances to draw from. Half of them change the metadata.
const WEIGHTED_DISTURBANCES: [Disturbance; 4] =
    [Disturbance::Crash, Disturbance::Leave, Disturbance::ChangeMetadata, Disturbance::ChangeMetadata];

/// A mistake in the configuration of a member.
#[derive(Clone, Copy)]
enum Mistake {
    IdContradictsCertificate,
    ClusterContradictsCertificate,
    AdvertisesWildcard,
    BindsOtherAddressFamily,
    CertificateOfOtherAuthority,
    MemberOfOtherCluster,
    PeerOfOtherAddressFamily,
}

const MISTAKES: [Mistake; 7] = [
    Mistake::IdContradictsCertificate,
    Mistake::ClusterContradictsCertificate,
    Mistake::AdvertisesWildcard,
    Mistake::BindsOtherAddressFamily,
    Mistake::CertificateOfOtherAuthority,
    Mistake::MemberOfOtherCluster,
    Mistake::PeerOfOtherAddressFamily,
];

struct World {
    /// The simulated network.
    wire: Wire,
    rng: Stream,
    is_ipv6: bool,
    /// Whether all members share the loopback address, and differ only in their ports.
    is_single_host: bool,
    /// The running members, by their numbers.
    members: SortedMap<u8, Member>,
}

struct Member {
    node: SwimNode,
    /// The metadata that the others must see.
    metadata: Vec<u8>,
}

/// Runs one random seed, and panics if a rule is violated. Returns the number of datagrams, which stands in for a trace hash.
pub(super) fn run_seed(seed: u64) -> u64 {
    let seed = Seed::new(seed);
    run_with_paused_clock(seed, async {
        let mut rng = seed.stream("members", 0);
        let round_trip = Duration::ZERO;
        let queue_delay_max = Duration::ZERO;
        let mut world = World {
            wire: Wire::new(BANDWIDTH_MBPS, round_trip, queue_delay_max, seed),
            is_ipv6: rng.chance(1, 2),
            is_single_host: rng.chance(1, 2),
            rng,
            members: SortedMap::new(),
        };
        for member_number in [FIRST_MEMBER, 2, 3] {
            world.start_or_disturb(member_number).await;
        }
        for _ in 0..5 {
            let member_number = *pick(&mut world.rng, &[2, 3, 4, 5]);
            world.start_or_disturb(member_number).await;
        }
        world.check_misconfigured_member().await;
        assert!(world.all_agree().await, "a misconfigured member has changed the view of the others");
        world.check_cloned_member().await;
        world.wire.datagram_count()
    })
}

impl World {
    /// Returns a valid configuration with an address of the given family, which may differ from that of the world.
    fn random_config(&mut self, member_number: u8, is_ipv6: bool) -> SwimConfig {
        let ip: IpAddr = match (self.is_single_host, is_ipv6) {
            (true, false) => Ipv4Addr::LOCALHOST.into(),
            (true, true) => Ipv6Addr::LOCALHOST.into(),
            (false, false) => Ipv4Addr::new(192, 0, 2, member_number).into(),
            (false, true) => Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, member_number.into()).into(),
        };
        let address = SocketAddr::new(ip, 7000 + u16::from(member_number));
        // Only loopback members bind the wildcard address. Any other would ask the real operating system for a route.
        let binds_wildcard = self.is_single_host && is_ipv6 == self.is_ipv6 && self.rng.chance(1, 2);
        let mut peer_names = vec![ALL_SOCKETS_NAME.to_owned()];
        if binds_wildcard && !is_ipv6 {
            // This second loopback address leads to the member's own socket, which the member must recognize.
            peer_names.push(format!("127.0.0.2:{}", address.port()));
        }
        SwimConfig {
            bind_addr: if binds_wildcard { with_wildcard_ip(address) } else { address },
            advertise_addr: Some(address),
            known_peers: peer_names.iter().map(|name| name.parse().expect("a valid name")).collect(),
            cluster: "simulated".to_owned(),
            credentials: Some(credentials(Caller::Node(node_id(member_number.into())), TRUSTED_AUTHORITY)),
            ..SwimConfig::default()
        }
    }

    fn start(&self, config: SwimConfig) -> Result<SwimNode, SwimNodeError> {
        let address = config.advertise_addr.expect("each member has one");
        let environment = self.wire.environment(address, config.bind_addr);
        SwimNode::start_on(&config, environment, Box::new(self.wire.clone()))
    }

    /// Starts a member that is down, or disturbs one that runs. Then waits until all members agree.
    async fn start_or_disturb(&mut self, member_number: u8) {
        let running_member = self.members.remove(&member_number);
        let disturbance = *pick(&mut self.rng, &WEIGHTED_DISTURBANCES);
        match (running_member, disturbance) {
            (None, _) => {
                let config = self.random_config(member_number, self.is_ipv6);
                let node = self.start(config).expect("a member starts");
                self.members.insert(member_number, Member { node, metadata: Vec::new() });
            }
            (Some(member), Disturbance::Crash) => drop(member),
            (Some(member), Disturbance::Leave) => member.node.leave().await.expect("a member leaves"),
            (Some(mut member), Disturbance::ChangeMetadata) => {
                let length = *pick(&mut self.rng, &[1, 2000, METADATA_MAX, METADATA_MAX + 1]);
                let new_metadata = vec![member_number; length];
                let is_accepted = member.node.set_metadata(new_metadata.clone()).await.is_ok();
                assert_eq!(is_accepted, length <= METADATA_MAX, "metadata of {length} bytes");
                if is_accepted {
                    member.metadata = new_metadata;
                }
                self.members.insert(member_number, member);
            }
        }
        let agreement = async {
            while !self.all_agree().await {
                sleep(Duration::from_millis(500)).await;
            }
        };
        assert!(
            timeout(AGREEMENT_TIMEOUT, agreement).await.is_ok(),
            "the members disagree about member {member_number}"
        );
    }

    /// Returns whether each member considers exactly the running members alive, and has their current metadata.
    async fn all_agree(&self) -> bool {
        let mut all_agree = true;
        for Member { node: observer, .. } in self.members.values() {
            let mut alive_or_suspect = observer.members().await.expect("a member runs");
            alive_or_suspect.retain(|member| !matches!(member.state, State::Dead | State::Left));
            all_agree &= alive_or_suspect.len() == self.members.len();
            for Member { node: subject, metadata } in self.members.values() {
                let is_alive = alive_or_suspect
                    .iter()
                    .any(|member| member.record.id == subject.id() && member.state == State::Alive);
                let has_metadata =
                    observer.metadata(subject.id()).await.is_ok_and(|observed| observed == *metadata);
                all_agree &= is_alive && has_metadata;
            }
        }
        all_agree
    }

    /// Starts a second process with the certificate of the first member. One of the two must report the conflict.
    async fn check_cloned_member(&mut self) {
        let credentials = self.random_config(FIRST_MEMBER, self.is_ipv6).credentials;
        let config = SwimConfig { credentials, ..self.random_config(CLONE_MEMBER, self.is_ipv6) };
        let clone = self.start(config).expect("a clone starts");
        let (clone_events, original_events) =
            tokio::join!(collect_events(&clone), collect_events(&self.members[&FIRST_MEMBER].node));
        let is_reported = [clone_events, original_events].concat().contains(&Event::IdConflict(clone.id()));
        // The two processes can learn of each other only through a third member.
        assert!(is_reported || self.members.len() == 1, "two processes share an ID, and neither reports it");
    }

    /// Starts a member with one mistake in its configuration, and checks that the mistake is reported.
    async fn check_misconfigured_member(&mut self) {
        let mut config = self.random_config(MISCONFIGURED_MEMBER, self.is_ipv6);
        let other_family_config = self.random_config(MISCONFIGURED_MEMBER, !self.is_ipv6);
        let caller = Caller::Node(node_id(MISCONFIGURED_MEMBER.into()));
        // This stays `None` if the member must refuse to start. Otherwise it starts, and cannot dial its peers.
        let mut expected_dial_failure = None;
        let mistake_index = below(&mut self.rng, MISTAKES.len());
        let mistake = MISTAKES[mistake_index];
        match mistake {
            Mistake::IdContradictsCertificate => config.node_id = FIRST_MEMBER.into(),
            Mistake::ClusterContradictsCertificate => config.cluster = "other".to_owned(),
            Mistake::AdvertisesWildcard => config.advertise_addr = Some(with_wildcard_ip(config.bind_addr)),
            Mistake::BindsOtherAddressFamily => config.bind_addr = other_family_config.bind_addr,
            Mistake::CertificateOfOtherAuthority => {
                config.credentials = Some(credentials(caller, OTHER_AUTHORITY));
                expected_dial_failure = Some(DialFailure::OtherAuthority);
            }
            Mistake::MemberOfOtherCluster => {
                config.cluster = "other".to_owned();
                let cluster = config.cluster.parse().expect("a valid name");
                config.credentials = authority(TRUSTED_AUTHORITY).issue(Identity { caller, cluster }).ok();
                expected_dial_failure = Some(DialFailure::OtherCluster);
            }
            Mistake::PeerOfOtherAddressFamily => {
                let peer_address = self.members[&FIRST_MEMBER].node.address();
                let peer_name = peer_address.to_string().parse().expect("an address is a name");
                config = SwimConfig { known_peers: vec![peer_name], ..other_family_config };
                expected_dial_failure = Some(DialFailure::AddressFamily);
            }
        }
        let misconfigured_member = match (mistake, self.start(config)) {
            // The member has refused to start, with the right error. `NotOurs` means that the certificate is another's.
            (Mistake::IdContradictsCertificate, Err(SwimNodeError::NotOurs(_)))
            | (Mistake::ClusterContradictsCertificate, Err(SwimNodeError::NotOurs(_)))
            | (Mistake::AdvertisesWildcard, Err(SwimNodeError::Wildcard(_)))
            | (Mistake::BindsOtherAddressFamily, Err(SwimNodeError::Family { .. })) => return,
            (_, Ok(node)) if expected_dial_failure.is_some() => node,
            (_, start_result) => {
                panic!("a member with mistake {mistake_index} has the result {start_result:?}")
            }
        };
        let is_expected =
            |event| matches!(event, Event::DialFailed(_, failure) if Some(failure) == expected_dial_failure);
        assert!(
            collect_events(&misconfigured_member).await.into_iter().any(is_expected),
            "a misconfigured member does not report {expected_dial_failure:?}"
        );
    }
}

/// Collects the events of a member for [`AGREEMENT_TIMEOUT`].
async fn collect_events(member: &SwimNode) -> Vec<Event> {
    let mut events = member.events();
    sleep(AGREEMENT_TIMEOUT).await;
    core::iter::from_fn(|| events.try_recv().ok()).collect()
}

fn with_wildcard_ip(address: SocketAddr) -> SocketAddr {
    let unspecified_ip =
        if address.is_ipv6() { Ipv6Addr::UNSPECIFIED.into() } else { Ipv4Addr::UNSPECIFIED.into() };
    SocketAddr::new(unspecified_ip, address.port())
}
