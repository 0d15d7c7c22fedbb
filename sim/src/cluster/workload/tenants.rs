//! An operator who keeps changing the access policy, and tenants who send all kinds of requests meanwhile.
//!
//! A tenant is a client whose certificate has a name, so that the policy can restrict or revoke it.
//!
//! The [checker](crate::cluster::checkers) decides which of their requests may succeed. Their writes to topics are invalid or
//! change nothing, so the other programs are not disturbed while no policy is in effect.
//!
//! The programs begin new rounds until all faults are [healed](Phase::Healed), and abandon a request once the
//! [work is over](Phase::WorkOver).

use core::time::Duration;

use bytes::Bytes;
use rivven_cluster::Client;
use rivven_cluster::access::{ACCESS_CHANGES, Access, Grant, Permissions, Resource, Revocation};
use rivven_cluster::id::{LogIndex, Offset, PeerName, TopicId};
use rivven_cluster::kv::{Command, Operation, Query, Range, Scan, Test, Transaction};
use rivven_cluster::node::{Caller, Rejection, Reply, Request};
use rivven_cluster::partition::metadata::Command as MetadataCommand;
use rivven_cluster::partition::replica::io::Acks;
use rivven_cluster::partition::replicas::exchange::Question;
use rivven_cluster::partition::replicas::io::{Answer, Consume, PartitionRequest, Produce};
use rivven_cluster::quic::BoxFuture;
use rivven_cluster::session::{Proposal, Ticket};
use rivven_cluster::state_machine::StateMachine as _;

use super::actor::{Actor, Phase};
use crate::cluster::app::Application;
use crate::cluster::app::names::{PROGRAMS_CLIENT_NAME, TENANT_KEYS};
use crate::cluster::observe::coverage::Mark;
use crate::cluster::scenario::conditions::Traffic;
use crate::cluster::world::identities::{CertificateHolder, credentials};

/// Index of the cluster's first CA, as opposed to the one that replaces it in a rotation.
const FIRST_AUTHORITY: usize = 0;
/// Number of requests that a tenant sends before it fetches the members again.
const REQUESTS_PER_ROUND: u32 = 8;
/// The first of the [`TENANT_KEYS`] that belong to a barrier.
const FIRST_BARRIER_KEY: &str = TENANT_KEYS[3].key;

/// Returns the holder of a certificate for a name. `certificate_number` tells apart several with the same name.
pub(super) fn certificate_identity(name: &str, certificate_number: u64) -> CertificateHolder {
    CertificateHolder { principal: name.parse().expect("a valid name"), certificate: certificate_number }
}

/// Returns the holder of the client certificate that the ordinary workloads share.
pub(super) fn program_identity() -> CertificateHolder {
    certificate_identity(&format!("{PROGRAMS_CLIENT_NAME}.client"), 0)
}

/// Returns the tenants. Two of them share a name.
fn tenants() -> [CertificateHolder; 3] {
    [
        certificate_identity("shop.client", 0),
        certificate_identity("shop.client", 1),
        certificate_identity("guest.client", 0),
    ]
}

/// Returns whether the application has a key-value store, and lets a client with a read grant query it.
pub(super) fn is_supported_by(app: &impl Application) -> bool {
    let principal = program_identity().principal;
    let any_prefix = "";
    let grants = Grant::all(Access::Read, any_prefix);
    let any_key = b"key";
    let has_key_value_store = app.coordinates();
    has_key_value_store
        && app.machine().authorizer().query(&Permissions::new(&principal, &grants), any_key).is_ok()
}

/// Returns the programs of the operator, of the tenants, and of the removed nodes.
pub(super) fn all_programs(new_actor: impl Fn() -> Actor) -> Vec<BoxFuture<()>> {
    // The order in which actors are created determines their random streams.
    let operator_actor = new_actor();
    let removed_nodes_actor = new_actor();
    let mut programs: Vec<BoxFuture<()>> = Vec::new();
    for holder in tenants() {
        programs.push(Box::pin(Tenant::new(new_actor(), holder).run()));
    }
    programs.push(Box::pin(keep_changing_policy(operator_actor)));
    programs.push(Box::pin(act_as_removed_nodes(removed_nodes_actor)));
    programs
}

async fn keep_changing_policy(actor: Actor) {
    let operator = actor.open_client(Caller::Operator);
    while actor.phase() < Phase::Healed {
        let tenant = actor.pick(tenants()).expect("there are tenants");
        let certificate_id = credentials(tenant, FIRST_AUTHORITY).sender().certificate;
        let revocation = match certificate_id {
            Some(certificate_id) if actor.one_in(2) => Revocation::Certificate(certificate_id),
            Some(_) | None => Revocation::Name(tenant.principal),
        };
        let change = async {
            match actor.below(12) {
                0 => operator.unrestrict(tenant.principal).await,
                1 | 2 => operator.revoke(revocation).await,
                3..7 => operator.reinstate(revocation).await,
                7 => operator.grant(tenant.principal, random_grants(&actor)).await,
                8 => operator.withdraw(tenant.principal, random_grants(&actor)).await,
                _ => operator.restrict(tenant.principal, random_grants(&actor)).await,
            }
        };
        if let Some(Ok(())) = actor.until_phase(Phase::WorkOver, change).await {
            actor.record_coverage(Mark::PolicyChanged);
        }
        actor.sleep_random_millis(10, 400).await;
        actor.wait_while_idle(Traffic::Log).await;
    }
}

fn random_grants(actor: &Actor) -> Vec<Grant> {
    let mut grants = Vec::new();
    for resource in [Resource::Key, Resource::Lock, Resource::Group, Resource::Topic] {
        // The empty prefix covers all names, and "none" covers no topic. The others cover some of the tenants' keys.
        let prefixes =
            if resource == Resource::Topic { &["", "", "none"][..] } else { &["", "t/a/", "t/a/0", "t/b/"] };
        for _ in 0..actor.below(3) {
            let access = if actor.one_in(2) { Access::Read } else { Access::Write };
            let is_exact = actor.has_feature_level(ACCESS_CHANGES) && actor.one_in(4);
            let prefix = *actor.pick(prefixes).expect("there are prefixes");
            grants.push(if is_exact {
                Grant::exact(access, resource, prefix)
            } else {
                Grant::new(access, resource, prefix)
            });
        }
    }
    grants
}

/// Sends requests with the certificates of removed nodes.
async fn act_as_removed_nodes(actor: Actor) {
    let client = actor.open_client(Caller::Client);
    while actor.phase() < Phase::Healed {
        actor.sleep_random_millis(500, 2000).await;
        let Some(Ok(members)) = actor.until_phase(Phase::WorkOver, client.members_of_any_node()).await else {
            continue;
        };
        let address = actor.pick(members.members.iter().filter_map(|member| member.address.clone()));
        let removed_node = actor.pick(members.removed.iter().copied());
        let Some(address) = address else { continue };
        let Some(removed_node) = removed_node else { continue };
        // A request for the state machine, and one for the Raft log. Their arguments do not matter.
        let requests = [
            Request::Query { query: TENANT_KEYS[0].key.into() },
            Request::Entries { from: LogIndex::new(2), limit: 1 },
        ];
        let removed_client = actor.open_client(Caller::Node(removed_node));
        let request = actor.pick(requests).expect("there are two");
        if let Some(Ok(Reply::Rejected(Rejection::Denied(_)))) =
            actor.until_phase(Phase::WorkOver, removed_client.request(&address, request)).await
        {
            actor.record_coverage(Mark::RemovedNodeDenied);
        }
        removed_client.close();
    }
}

struct Tenant {
    actor: Actor,
    client: Client,
    /// The client of a tenant with another name.
    other_tenant_client: Client,
    /// A client without restrictions, which finds the nodes and the partitions.
    unrestricted_client: Client,
    /// ID of the last session that it has opened.
    session: Option<LogIndex>,
    /// Sequence number of its last command in a session.
    last_sequence: u64,
}

impl Tenant {
    fn new(actor: Actor, holder: CertificateHolder) -> Tenant {
        let unrestricted_client = actor.open_client(Caller::Client);
        let other_tenant = tenants()
            .into_iter()
            .find(|other| other.principal != holder.principal)
            .expect("there are two names");
        Tenant {
            client: actor.open_client_as(holder),
            other_tenant_client: actor.open_client_as(other_tenant),
            unrestricted_client,
            actor,
            session: None,
            last_sequence: 0,
        }
    }

    async fn run(mut self) {
        let actor = self.actor.clone();
        while actor.phase() < Phase::Healed {
            let Some(Ok(members)) =
                actor.until_phase(Phase::WorkOver, self.unrestricted_client.members_of_any_node()).await
            else {
                actor.sleep_random_millis(50, 200).await;
                continue;
            };
            let addresses: Vec<PeerName> =
                members.members.into_iter().filter_map(|member| member.address).collect();
            for _ in 0..REQUESTS_PER_ROUND {
                let Some(address) = actor.pick(&addresses) else { break };
                let reply =
                    actor.until_phase(Phase::WorkOver, self.send_random_request(address)).await.flatten();
                if matches!(reply, Some(Reply::Rejected(Rejection::Denied(_)))) {
                    actor.record_coverage(Mark::PermissionDenied);
                }
                actor.sleep_random_millis(1, 80).await;
            }
            actor.wait_while_idle(Traffic::Log).await;
        }
    }

    /// Sends one request to one node. Returns `None` if there is no reply.
    async fn send_random_request(&mut self, address: &PeerName) -> Option<Reply> {
        let request = match self.actor.below(12) {
            0 => return self.open_session(address).await,
            1..4 => {
                let Some(session) = self.session else { return self.open_session(address).await };
                self.last_sequence += 1;
                // The ticket deduplicates the command. `oldest` acknowledges the responses to all earlier commands.
                let ticket = Ticket { session, number: self.last_sequence, oldest: self.last_sequence };
                Request::Propose(Proposal::Once { ticket, command: self.random_command() })
            }
            4 => {
                let Some(session) = self.session else { return self.open_session(address).await };
                // A client with another name must not be able to use the session.
                return self.other_tenant_client.request(address, renewal_request(session)).await.ok();
            }
            5 => Request::Propose(Proposal::Command(self.random_command())),
            6 | 7 => Request::Query { query: self.random_query() },
            8 => Request::QueryStale { query: self.random_query() },
            9 => Request::Status,
            _ => return self.send_topic_request().await,
        };
        self.client.request(address, request).await.ok()
    }

    /// Opens a session. Meanwhile, the other tenant tries to renew it with a guessed ID: the next index of the log.
    async fn open_session(&mut self, address: &PeerName) -> Option<Reply> {
        let open_request = Request::Propose(Proposal::Open { lifetime: Duration::from_secs(3) });
        let has_access_control = self.actor.has_access_control();
        let guessed_session = self.actor.progress().highest_log_index.next();
        let foreign_renewal = async {
            if has_access_control {
                // The checker judges the reply.
                _ = self.other_tenant_client.request(address, renewal_request(guessed_session)).await;
            }
        };
        let (reply, ()) = tokio::join!(biased; self.client.request(address, open_request), foreign_renewal);
        if let Ok(Reply::Opened { session }) = reply {
            self.session = Some(session);
        }
        reply.ok()
    }

    fn random_key(&self) -> Bytes {
        self.actor.pick(TENANT_KEYS).expect("there are keys").key.into()
    }

    fn random_range(&self) -> Range {
        match self.actor.below(5) {
            0 => {
                // The library stores barriers and the positions of groups under `rivven/`. 4 is the length of a barrier's name.
                let prefixes = ["t/", "t/a/", "rivven/barrier/4/t/", "rivven/position/t"];
                Range::prefix(self.actor.pick(prefixes).expect("there are prefixes"))
            }
            // Spans two of the prefixes that grants name.
            1 => Range::between("t/a/1", "t/b/1"),
            // Spans the keys of two barriers.
            2 => Range::between(FIRST_BARRIER_KEY, "rivven/barrier/4/t/c"),
            _ => Range::key(self.random_key()),
        }
    }

    fn random_command(&self) -> Bytes {
        let operation = || match self.actor.below(3) {
            0 => Operation::put(self.random_key(), "value"),
            1 => Operation::Delete(self.random_range()),
            _ => Operation::Scan(Scan::of(self.random_range())),
        };
        match self.actor.below(6) {
            0 => Command::Put { key: self.random_key(), value: "value".into() }.encode(),
            1 => Command::Get { key: self.random_key() }.encode(),
            2 => Transaction::new().when(self.random_key(), Test::Present).encode(),
            3 => Transaction::new().otherwise(operation()).encode(),
            _ => Transaction::new().then(operation()).encode(),
        }
    }

    fn random_query(&self) -> Bytes {
        match self.actor.below(4) {
            // A bare key is the query for its value.
            0 => self.random_key(),
            1 => Query::Count(self.random_range()).encode(),
            2 => Query::Scan(Scan::of(self.random_range())).encode(),
            _ => Query::Watch { range: self.random_range(), after: self.actor.progress().commit_index }
                .encode(),
        }
    }

    /// Sends the leader of a random partition a request that changes nothing: a metadata command, a write, a deletion or a read.
    async fn send_topic_request(&self) -> Option<Reply> {
        let (_, metadata) = self.unrestricted_client.metadata().await.ok()?;
        let (partition, partition_state) = self.actor.pick(metadata.all_partitions())?;
        let address = &metadata.node(partition_state.leader?)?.address;
        // A `Question` is a request about a partition. `Ask` carries a single request, and `Told` is its response.
        let single_request =
            |partition_request| Request::Ask { partition, epoch: None, ask: partition_request };
        let question = match self.actor.below(5) {
            0 => {
                return self.client.request(address, stale_configuration_request(partition.topic)).await.ok();
            }
            1 => {
                let timeout = Duration::from_secs(1);
                // These bytes are no valid batch, so nothing is appended.
                let records = "invalid".into();
                Question::Plain(PartitionRequest::Produce(Produce {
                    acks: Acks::All,
                    timeout,
                    count: 1,
                    stamp: None,
                    records,
                }))
            }
            // No record is before offset 0, so nothing is deleted.
            2 => Question::Delete(Offset::new(0)),
            _ => {
                // Reads at the end of the log, so that the request waits for new records.
                let offsets_request = single_request(PartitionRequest::Offsets);
                let reply = self.unrestricted_client.request(address, offsets_request).await.ok()?;
                let Reply::Told(Ok(Answer::Offsets { end, .. })) = reply else { return None };
                Question::Plain(PartitionRequest::Consume(Consume {
                    from: end,
                    bytes: 1000,
                    wait: Duration::from_secs(1),
                    // Only the leader may serve the read.
                    from_anybody: false,
                }))
            }
        };
        // An exchange is the request that can carry several questions. Without an exchange, `plain` turns a deletion into a
        // request for the offsets.
        let needs_exchange = matches!(question, Question::Delete(_));
        let request = if self.actor.has_access_control() && (self.actor.one_in(2) || needs_exchange) {
            let nonce = self.actor.below(u64::MAX);
            Request::exchange_of(nonce, partition, partition_state.leader_epoch, question)
        } else {
            single_request(question.plain())
        };
        self.client.request(address, request).await.ok()
    }
}

/// Returns a request that changes nothing, because no topic has the version that it expects.
fn stale_configuration_request(topic: TopicId) -> Request {
    let command = MetadataCommand::ConfigureTopic {
        topic,
        version: u32::MAX,
        min_in_sync: None,
        recovery: None,
        retention: None,
    };
    Request::Propose(Proposal::Metadata(Box::new(command)))
}

/// Returns the request that renews a session: an empty command with the number 0.
fn renewal_request(session: LogIndex) -> Request {
    Request::Propose(Proposal::Once {
        ticket: Ticket { session, number: 0, oldest: 0 },
        command: Bytes::new(),
    })
}
