//! Runs a few [`SwimNode`]s with their driver, quinn and TLS, on one host or on several, over IPv4 or IPv6.
//!
//! After each start, crash, departure or change of metadata, the members must agree on who is alive, and on the metadata.
//! A misconfigured member either does not start, or stays alone and reports the reason. A clone is reported, too.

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
use crate::components::wire::{ALL_SOCKETS_NAME, Wire, run_paused};
use crate::kit::runtime::choice::pick;

/// Time in which the members must agree: the longest suspicion, and some periods.
const AGREEMENT_TIMEOUT: Duration = Duration::from_secs(60);
/// The number of the misconfigured member. The regular members have lower numbers.
const MISCONFIGURED_MEMBER: u8 = 6;

/// The number of the member that is never stopped.
const FIRST_MEMBER: u8 = 1;
/// The number of the authority that the members trust.
const TRUSTED_AUTHORITY: usize = 0;
/// The number of an authority that they do not trust.
const OTHER_AUTHORITY: usize = 1;
const BANDWIDTH_MBPS: u64 = 100;

struct World {
    /// The simulated network.
    wire: Wire,
    rng: Stream,
    is_ipv6: bool,
    /// Whether all members share the loopback address, and differ only in their ports.
    is_one_host: bool,
    /// The running members, by their numbers.
    members: SortedMap<u8, Member>,
}

struct Member {
    node: SwimNode,
    /// The metadata that the others must see.
    metadata: Vec<u8>,
}

/// Runs one seed, and returns the number of its datagrams.
pub(super) fn run_seed(seed: u64) -> u64 {
    let seed = Seed::new(seed);
    run_paused(seed, async {
        let mut rng = seed.stream("members", 0);
        let round_trip = Duration::ZERO;
        let queue_delay_max = Duration::ZERO;
        let mut world = World {
            wire: Wire::new(BANDWIDTH_MBPS, round_trip, queue_delay_max, seed),
            is_ipv6: rng.chance(1, 2),
            is_one_host: rng.chance(1, 2),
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
    fn draw_config(&mut self, member_number: u8, is_ipv6: bool) -> SwimConfig {
        let ip: IpAddr = match (self.is_one_host, is_ipv6) {
            (true, false) => Ipv4Addr::LOCALHOST.into(),
            (true, true) => Ipv6Addr::LOCALHOST.into(),
            (false, false) => Ipv4Addr::new(192, 0, 2, member_number).into(),
            (false, true) => Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, member_number.into()).into(),
        };
        let address = SocketAddr::new(ip, 7000 + u16::from(member_number));
        // A member that binds the wildcard address asks the operating system about each address that is not a loopback one.
        let binds_wildcard = self.is_one_host && is_ipv6 == self.is_ipv6 && self.rng.chance(1, 2);
        let mut seed_names = vec![ALL_SOCKETS_NAME.to_owned()];
        if binds_wildcard && !is_ipv6 {
            // A member with a wildcard also finds itself at this address.
            seed_names.push(format!("127.0.0.2:{}", address.port()));
        }
        SwimConfig {
            bind_addr: if binds_wildcard { with_wildcard_ip(address) } else { address },
            advertise_addr: Some(address),
            known_peers: seed_names.iter().map(|name| name.parse().expect("a valid name")).collect(),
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

    /// Starts, crashes or stops a member, or changes its metadata. Then waits until all members agree.
    async fn start_or_disturb(&mut self, member_number: u8) {
        let running_member = self.members.remove(&member_number);
        let roll = self.rng.below(4);
        match running_member {
            None => {
                let config = self.draw_config(member_number, self.is_ipv6);
                let node = self.start(config).expect("a member starts");
                self.members.insert(member_number, Member { node, metadata: Vec::new() });
            }
            // Dropping a member crashes it.
            Some(member) if roll == 0 => drop(member),
            Some(member) if roll == 1 => member.node.leave().await.expect("a member leaves"),
            Some(mut member) => {
                let new_metadata =
                    vec![member_number; *pick(&mut self.rng, &[1, 2000, METADATA_MAX, METADATA_MAX + 1])];
                let is_accepted = member.node.set_metadata(new_metadata.clone()).await.is_ok();
                assert_eq!(
                    is_accepted,
                    new_metadata.len() <= METADATA_MAX,
                    "metadata of {} bytes",
                    new_metadata.len()
                );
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

    async fn all_agree(&self) -> bool {
        let mut all_agree = true;
        for Member { node: observer, .. } in self.members.values() {
            let mut live_members = observer.members().await.expect("a member runs");
            live_members.retain(|member| !matches!(member.state, State::Dead | State::Left));
            all_agree &= live_members.len() == self.members.len();
            for Member { node: subject, metadata } in self.members.values() {
                let is_alive = live_members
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
        let credentials = self.draw_config(FIRST_MEMBER, self.is_ipv6).credentials;
        let unused_number = MISCONFIGURED_MEMBER + 1;
        let config = SwimConfig { credentials, ..self.draw_config(unused_number, self.is_ipv6) };
        let clone = self.start(config).expect("a clone starts");
        let (clone_events, original_events) =
            tokio::join!(collect_events(&clone), collect_events(&self.members[&FIRST_MEMBER].node));
        let is_reported = [clone_events, original_events].concat().contains(&Event::IdConflict(clone.id()));
        // The two processes can learn of each other only through a third member.
        assert!(is_reported || self.members.len() == 1, "two processes share an ID, and neither reports it");
    }

    /// Starts a member with one mistake in its configuration, and checks that the mistake is reported.
    async fn check_misconfigured_member(&mut self) {
        let mut config = self.draw_config(MISCONFIGURED_MEMBER, self.is_ipv6);
        let other_family_config = self.draw_config(MISCONFIGURED_MEMBER, !self.is_ipv6);
        let caller = Caller::Node(node_id(MISCONFIGURED_MEMBER.into()));
        let mut expected_failure = None;
        // A member does not start with the mistakes 0 to 3. With the others, it starts and cannot dial its peers.
        let mistake = self.rng.below(7);
        match mistake {
            // The ID or the name of the cluster contradicts the certificate.
            0 => config.node_id = 1,
            1 => config.cluster = "other".to_owned(),
            2 => config.advertise_addr = Some(with_wildcard_ip(config.bind_addr)),
            3 => config.bind_addr = other_family_config.bind_addr,
            // The certificate is from another authority.
            4 => {
                config.credentials = Some(credentials(caller, OTHER_AUTHORITY));
                expected_failure = Some(DialFailure::OtherAuthority);
            }
            // The member and its certificate belong to another cluster.
            5 => {
                config.cluster = "other".to_owned();
                let cluster = config.cluster.parse().expect("a valid name");
                config.credentials = authority(TRUSTED_AUTHORITY).issue(Identity { caller, cluster }).ok();
                expected_failure = Some(DialFailure::OtherCluster);
            }
            // The only seed has an address of the other family.
            _ => {
                let peer_name = self.members[&FIRST_MEMBER]
                    .node
                    .address()
                    .to_string()
                    .parse()
                    .expect("an address is a name");
                config = SwimConfig { known_peers: vec![peer_name], ..other_family_config };
                expected_failure = Some(DialFailure::AddressFamily);
            }
        }
        let misconfigured_member = match (mistake, self.start(config)) {
            (0 | 1, Err(SwimNodeError::NotOurs(_)))
            | (2, Err(SwimNodeError::Wildcard(_)))
            | (3, Err(SwimNodeError::Family { .. })) => return,
            (4.., Ok(misconfigured_member)) => misconfigured_member,
            (_, start_result) => panic!("a member with mistake {mistake} has the result {start_result:?}"),
        };
        let is_expected =
            |event| matches!(event, Event::DialFailed(_, failure) if Some(failure) == expected_failure);
        assert!(
            collect_events(&misconfigured_member).await.into_iter().any(is_expected),
            "a misconfigured member does not report {expected_failure:?}"
        );
    }
}

/// Collects the events of a member for a while.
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
