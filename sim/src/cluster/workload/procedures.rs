//! An operator who follows the procedures of the manual, as fast as it allows.
//!
//! The operator sees only what the commands of the manual show, and takes each step as soon as its documented signal
//! appears. A comment that begins with "Manual:" names the page and the section that the steps come from.

use core::fmt::Display;
use core::time::Duration;

use rivven_cluster::id::{LogIndex, NodeId, PeerName};
use rivven_cluster::node::{Caller, Members, Part};
use rivven_cluster::partition::metadata::{Command, FEATURE_LEVEL};
use rivven_cluster::primitives::to_usize;
use rivven_cluster::quic::{JoinConfig, JoinError, JoinToken, StopObstacle, Welcome};
use rivven_cluster::raft::Step;
use rivven_cluster::{Client, ClientError};
use tokio::time::sleep;

use super::actor::{Actor, HostCommand, Phase, WorkloadEvent};
use super::admin::unreplicated_topic_command;
use super::records::open_manager;
use crate::cluster::checkers::{Exemption, Rule};
use crate::cluster::observe::coverage::Mark;
use crate::cluster::world::identities::authority;
use crate::cluster::world::names::{Address, Names};
use crate::kit::faults::{Fault, Window};

/// Interval at which the operator repeats a command.
const RETRY_INTERVAL: Duration = Duration::from_millis(40);
/// Lifetime of a join token.
const TOKEN_LIFETIME: Duration = Duration::from_secs(3600);
/// Number of nodes that a join token may admit.
const TOKEN_USES: u32 = 1;
/// Timeout of a join that is expected to succeed.
const JOIN_TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout of the joins in [`enroll_around_data_loss`].
const SHORT_JOIN_TIMEOUT: Duration = Duration::from_secs(1);
/// Timeout of a join with an invalid token.
const INVALID_JOIN_TIMEOUT: Duration = Duration::from_millis(600);
/// Index of the cluster's first CA, as opposed to the one that replaces it in a rotation.
const FIRST_AUTHORITY: usize = 0;
/// Name of a topic with a single replica.
const SCRATCH_TOPIC: &str = "scratch";
/// Lifetime of a token that expires during the run.
const BRIEF_TOKEN_LIFETIME: Duration = Duration::from_secs(1);

struct Operator {
    actor: Actor,
    client: Client,
    /// Changes with a scale-up or a scale-down.
    expected_member_count: usize,
}

/// Carries out the procedures, one after the other.
#[expect(clippy::wildcard_enum_match_arm, reason = "the other faults are no procedures")]
pub(super) async fn run_procedures(actor: Actor, procedures: Vec<Window>) {
    let expected_member_count = to_usize(actor.shape().nodes);
    let mut operator = Operator { client: actor.open_client(Caller::Operator), actor, expected_member_count };
    for procedure in procedures {
        operator.actor.wait_until_ms(procedure.begins).await;
        match &procedure.fault {
            Fault::RollingRestart => operator.rolling_restart().await,
            Fault::RollingUpgrade => operator.rolling_upgrade().await,
            Fault::VolumeReplacement { nodes: hosts } => operator.replace_volumes(hosts).await,
            Fault::ScaleUp => operator.scale_up().await,
            Fault::ScaleDown { node: host } => operator.scale_down(*host).await,
            _ => {}
        }
        operator.actor.report_effect(&procedure);
    }
    operator.actor.set_operator_awaited_condition(None);
}

/// Begins and cancels joins before and after a loss of data, so that the lost log entries have assigned node IDs.
pub(super) async fn enroll_around_data_loss(actor: Actor, data_loss: Window) {
    let expected_member_count = to_usize(actor.shape().nodes);
    let operator = Operator { client: actor.open_client(Caller::Operator), actor, expected_member_count };
    let Operator { actor, client, .. } = &operator;
    let lead_time_ms = 2000;
    actor.wait_until_ms(data_loss.begins.saturating_sub(lead_time_ms)).await;
    // A token must not take the ID of a host that has not joined yet.
    let Ok(members) = client.members().await else { return };
    if members.members.len() != expected_member_count {
        return;
    }
    let unused_host = actor.shape().nodes + 1;
    while !actor.is_work_over() {
        if let Ok(token) = client.create_token(TOKEN_USES, TOKEN_LIFETIME).await
            && let Ok(welcome) = operator.enroll(&token, unused_host, SHORT_JOIN_TIMEOUT).await
        {
            actor.call_ignoring_result(client.cancel_join(welcome.node)).await;
        }
        actor.sleep_random_millis(300, 1500).await;
    }
}

/// Returns the address that the node of a host advertises at the start of a run.
pub(super) fn initial_address_of(host: u64) -> PeerName {
    Names::default().address_advertised_by(host).to_peer_name()
}

/// Returns the host number and the node ID of each member that has an address.
fn hosts_and_nodes_of(members: &Members) -> Vec<(u64, NodeId)> {
    let mut hosts_and_nodes = Vec::new();
    for member in &members.members {
        if let Some(address) = &member.address {
            let host = Address::of(address).host;
            hosts_and_nodes.push((host, member.node));
        }
    }
    hosts_and_nodes
}

fn error_text(error: impl Display) -> String {
    error.to_string()
}

impl Operator {
    /// Repeats `attempt` until it succeeds. If the run ends first, the run's failure message shows `goal` and the last error.
    async fn retry<T, F: Future<Output = Result<T, String>>>(
        &self,
        goal: &str,
        attempt: impl Fn() -> F,
    ) -> T {
        self.actor.set_operator_awaited_condition(Some(goal.to_owned()));
        loop {
            match attempt().await {
                Ok(output) => return output,
                Err(obstacle) => {
                    self.actor.set_operator_awaited_condition(Some(format!("{goal}: {obstacle}")))
                }
            }
            sleep(RETRY_INTERVAL).await;
        }
    }

    fn command_host(&self, host: u64, command: HostCommand) {
        self.actor.report(WorkloadEvent::HostCommanded(host, command));
    }

    fn report_violation(&self, description: String) {
        self.actor.report_violation(Rule::Procedures, description);
    }

    async fn check_ready(&self, host: u64) -> Result<(), String> {
        let health = self.client.health(&initial_address_of(host)).await.map_err(error_text)?;
        let health = health.ok_or("it has no health check")?;
        health.ready.map_err(|reason| format!("host {host}: {reason}"))
    }

    async fn wait_ready(&self, host: u64) {
        self.retry("one node is ready", || self.check_ready(host)).await;
    }

    /// Manual: Operating, "Readiness". Returns the number of each host with the ID of its node.
    async fn wait_all_ready(&self) -> Vec<(u64, NodeId)> {
        let attempt = || async {
            let hosts_and_nodes = hosts_and_nodes_of(&self.client.members().await.map_err(error_text)?);
            if hosts_and_nodes.len() != self.expected_member_count {
                return Err(format!("the members are {hosts_and_nodes:?}"));
            }
            for (host, _) in &hosts_and_nodes {
                self.check_ready(*host).await?;
            }
            Ok(hosts_and_nodes)
        };
        self.retry("all nodes are ready", attempt).await
    }

    /// Waits until all nodes are ready, and returns the ID of the member on a host, if it has one.
    async fn wait_all_ready_and_find_node(&self, host: u64) -> Option<NodeId> {
        let hosts_and_nodes = self.wait_all_ready().await;
        let (_, node) = hosts_and_nodes.into_iter().find(|(member_host, _)| *member_host == host)?;
        Some(node)
    }

    /// Stops the node of a host, and leaves it down for a while.
    async fn stop_host_for_a_while(&self, host: u64) {
        self.actor.stop_node(host).await;
        let downtime_ms_max = if self.actor.one_in(3) { 3000 } else { 300 };
        sleep(self.actor.random_millis(10, downtime_ms_max)).await;
    }

    /// Manual: Operating, "Restart a node". Also checks that a client fails over if it was given only the stopped node.
    async fn rolling_restart(&self) {
        for (host, node) in self.wait_all_ready().await {
            let client = self.actor.open_client_at(initial_address_of(host));
            // A client discovers the other members after its first query, which is skipped while faults occur.
            let has_discovered_members =
                self.actor.phase() >= Phase::Quorum && client.metadata().await.is_ok();
            let was_ready = self.wait_until_stoppable(node).await;
            self.stop_host_for_a_while(host).await;
            if has_discovered_members && !was_ready {
                // The node may have lost power between its answer to the query and the client's request for the members.
                self.actor.report(WorkloadEvent::Exempt(Exemption::LostBeforeDiscovery));
            } else if has_discovered_members && self.expected_member_count > 2 {
                // The other members still form a quorum.
                let attempt = || async { client.metadata().await.map_err(error_text) };
                self.retry("a client that was given only the stopped node has found another", attempt).await;
            }
            client.close();
            self.command_host(host, HostCommand::Start);
        }
        self.wait_all_ready().await;
    }

    /// Waits until `health --can-stop` succeeds, or until a healthy cluster shows that it never will. Returns whether the node
    /// was ready.
    async fn wait_until_stoppable(&self, node: NodeId) -> bool {
        let attempt = || async {
            let health = self.client.cluster_health().await.map_err(error_text)?;
            let target = health.members.iter().find(|member| member.node == node).ok_or("it is no member")?;
            let are_all_ready = health.members.iter().all(|member| member.not_ready.is_none());
            match &target.stop_obstacle {
                // A partition has too few replicas to spare this one, so waiting would not help.
                Some(StopObstacle::Partitions { .. }) if are_all_ready => {
                    self.actor.report(WorkloadEvent::Exempt(Exemption::NoSpareReplica));
                    Ok(true)
                }
                Some(obstacle) => Err(format!("{obstacle}: {health:?}")),
                None => Ok(target.not_ready.is_none()),
            }
        };
        self.retry("a node can be stopped", attempt).await
    }

    /// Manual: Upgrading, "Rolling upgrade".
    async fn rolling_upgrade(&self) {
        for (host, _) in self.wait_all_ready().await {
            self.stop_host_for_a_while(host).await;
            self.command_host(host, HostCommand::Upgrade);
            self.command_host(host, HostCommand::Start);
            self.wait_ready(host).await;
        }
        self.raise_feature_level().await;
    }

    async fn raise_feature_level(&self) {
        let raise = || async { self.client.raise_feature_level_to(FEATURE_LEVEL).await.map_err(error_text) };
        self.retry("the feature level is raised", raise).await;
    }

    async fn create_token(&self) -> JoinToken {
        self.raise_feature_level().await;
        self.retry("a token is created", || async {
            self.client.create_token(TOKEN_USES, TOKEN_LIFETIME).await.map_err(error_text)
        })
        .await
    }

    /// Does what the command `join` does on a host, while the command `token sign` keeps signing with the CA key.
    async fn enroll(&self, token: &JoinToken, host: u64, timeout: Duration) -> Result<Welcome, JoinError> {
        let peer_addresses =
            (1..=self.actor.shape().nodes).filter(|other| *other != host).map(initial_address_of);
        // The token has quotes and a line break, as if it were pasted from a terminal.
        let pasted_token = format!("'{token}'\n").parse().expect("a token survives its text");
        let mut config = JoinConfig::new(pasted_token, peer_addresses.collect(), initial_address_of(host));
        config.timeout = timeout;
        let linearization_window = self.actor.linearization_window();
        let signing_loop = async {
            loop {
                sleep(RETRY_INTERVAL * 3).await;
                self.actor
                    .call_ignoring_result(self.client.sign_pending_joins(authority(FIRST_AUTHORITY)))
                    .await;
            }
        };
        let welcome = tokio::select! {
            biased;
            result = self.actor.join(config) => result?,
            () = signing_loop => unreachable!("it never ends"),
        };
        self.actor.report(WorkloadEvent::Enrolled(welcome.node));
        self.actor.check_against_model(
            linearization_window,
            (token.id(), welcome.node),
            |(token_id, node), state| {
                Some(
                    state
                        .join_tokens
                        .as_ref()?
                        .token_by_public_id(token_id)
                        .is_some_and(|token| token.admitted.contains(&node.value())),
                )
            },
        );
        Ok(welcome)
    }

    /// Manual: Joining, "Join tokens". Starts a new node on an empty host.
    async fn join(&self, host: u64) {
        let attempt = || async {
            let token = self.create_token().await;
            let welcome = self.enroll(&token, host, JOIN_TIMEOUT).await.map_err(error_text)?;
            Ok((token, welcome))
        };
        let (token, welcome) = self.retry("a node has joined", attempt).await;
        let peer_addresses = welcome.members;
        self.command_host(host, HostCommand::Join(welcome.node, peer_addresses));
        self.command_host(host, HostCommand::Start);
        self.try_invalid_token(token).await;
    }

    /// Tries to join another node with a token that is used up, revoked or expired.
    async fn try_invalid_token(&self, mut token: JoinToken) {
        let mut reason = "used up";
        if self.actor.one_in(3) {
            token = self.create_token().await;
            reason = "revoked";
            let token_id = token.id();
            self.retry("a token is revoked", || async {
                self.client.revoke_token(&token_id).await.map_err(error_text)
            })
            .await;
        } else if self.actor.one_in(2)
            && let Ok(brief_token) = self.client.create_token(TOKEN_USES, BRIEF_TOKEN_LIFETIME).await
        {
            token = brief_token;
            reason = "expired";
            // The token expires in cluster time, which stalls without a leader. The expiry of a later session with the same
            // lifetime proves that the token has expired, too.
            let Ok(session) = self.client.open_session(BRIEF_TOKEN_LIFETIME).await else { return };
            sleep(BRIEF_TOKEN_LIFETIME * 3 / 2).await;
            if session.renew().await != Err(ClientError::SessionExpired) {
                return;
            }
        }
        // A scale-up may have used host `nodes + 1`.
        let unused_host = self.actor.shape().nodes + 2;
        match self.enroll(&token, unused_host, INVALID_JOIN_TIMEOUT).await {
            Ok(welcome) => {
                self.report_violation(format!("a token that is {reason} has admitted node {}", welcome.node))
            }
            Err(JoinError::Refused(_)) => self.actor.record_coverage(Mark::TokenRefused),
            Err(_) => {}
        }
    }

    /// Manual: Joining, "Replace a lost disk". No disk is wiped while faults may make the readiness reports stale.
    async fn replace_volumes(&self, hosts: &[u64]) {
        // The future never completes, so this waits for the phase in which a quorum is healed.
        self.actor.until_phase(Phase::Quorum, core::future::pending::<()>()).await;
        for host in hosts.iter().copied() {
            let Some(former_node) = self.wait_all_ready_and_find_node(host).await else { continue };
            self.raise_feature_level().await;
            // The disk sometimes has the only copy of a partition.
            let has_scratch_topic = self.actor.one_in(2) && self.create_scratch_topic(former_node).await;
            self.wait_all_ready().await;
            let are_all_ready = true;
            self.command_host(host, HostCommand::Wipe(are_all_ready));
            if self.actor.one_in(2) {
                self.move_replica_to(former_node).await;
            }
            self.join(host).await;
            if self.actor.one_in(4) {
                // The new node is lost, too.
                sleep(self.actor.random_millis(0, 1000)).await;
                let are_all_ready = false;
                self.command_host(host, HostCommand::Wipe(are_all_ready));
                self.join(host).await;
            }
            if has_scratch_topic {
                self.delete_scratch_topic(former_node).await;
            }
            self.wait_ready(host).await;
            let check_removed = || async {
                let members = self.client.members().await.map_err(error_text)?;
                if members.removed.contains(&former_node) {
                    Ok(())
                } else {
                    Err(format!("the members are {members:?}"))
                }
            };
            self.retry("the former member is removed", check_removed).await;
        }
    }

    /// Creates a topic whose only replica is on a node. Returns whether the creation was attempted.
    async fn create_scratch_topic(&self, node: NodeId) -> bool {
        if !self.actor.shape().has_partitions() {
            return false;
        }
        let command = unreplicated_topic_command(SCRATCH_TOPIC, vec![vec![node]]);
        self.actor.call_ignoring_result(self.client.propose_metadata(command)).await;
        true
    }

    /// Waits until a replaced node has lost its vote and its other replicas. Then deletes the scratch topic.
    ///
    /// The node must stay a member for as long as it has the only copy of that topic.
    async fn delete_scratch_topic(&self, former_node: NodeId) {
        let attempt = || async {
            let members = self.client.members().await.map_err(error_text)?;
            let is_voter = members
                .members
                .iter()
                .any(|member| member.node == former_node && member.part != Part::Learner);
            if is_voter {
                return Err(format!("the members are {members:?}"));
            }
            let (_, metadata) = self.client.metadata().await.map_err(error_text)?;
            let Some((topic, topic_record)) = metadata.topic_named(SCRATCH_TOPIC) else {
                // The topic is deleted, or was never created.
                return Ok(());
            };
            // The controller may have moved the copy before the disk was lost.
            let has_only_copy =
                matches!(&topic_record.partitions[..], [partition] if partition.replicas == [former_node]);
            if members.removed.contains(&former_node) && has_only_copy {
                self.report_violation(format!(
                    "node {former_node} was removed with the only copy of a partition"
                ));
            }
            if let Some(other_partition) = metadata.partitions_of(former_node).find(|id| id.topic != topic) {
                return Err(format!("node {former_node} still has a replica of {other_partition}"));
            }
            self.client.propose_metadata(Command::DeleteTopic { topic }).await.map_err(error_text)?;
            // The next attempt confirms the deletion.
            Err("it was still there".to_owned())
        };
        self.retry("the topic of the former member is deleted", attempt).await;
    }

    /// Starts to move a replica to a lost node, like an operator who does not know of the loss.
    async fn move_replica_to(&self, node: NodeId) {
        let Ok((_, metadata)) = self.client.metadata().await else { return };
        let partitions_elsewhere = metadata
            .all_partitions()
            .filter(|(_, partition_record)| !partition_record.replicas.contains(&node));
        let Some((partition, partition_record)) = self.actor.pick(partitions_elsewhere) else { return };
        // The node replaces the first replica.
        let new_replicas = partition_record.replicas.iter().copied().skip(1).chain([node]).collect();
        let command =
            Command::StartReassignment { partition, epoch: partition_record.epoch, target: new_replicas };
        self.actor.call_ignoring_result(self.client.propose_metadata(command)).await;
    }

    /// Manual: Joining, "Cancel a join". The node never starts.
    async fn join_and_cancel(&self, host: u64) {
        let token = self.create_token().await;
        let Ok(Welcome { node, .. }) = self.enroll(&token, host, JOIN_TIMEOUT).await else {
            return;
        };
        let check_listed = || async {
            let pending_joins = self.client.pending_joins().await.map_err(error_text)?;
            if pending_joins.iter().any(|join| join.node == node) {
                Ok(())
            } else {
                Err(format!("{pending_joins:?} are pending"))
            }
        };
        self.retry("the join is listed", check_listed).await;
        let cancel = || async { self.client.cancel_join(node).await.map_err(error_text) };
        let members = self.retry("the join is cancelled", cancel).await;
        if !members.removed.contains(&node) {
            self.report_violation(format!(
                "node {node} can still become a member after its join was cancelled"
            ));
        }
        let check_unlisted = || async {
            match check_listed().await {
                Ok(()) => Err("it is".to_owned()),
                Err(_) => Ok(()),
            }
        };
        self.retry("the join is not listed", check_unlisted).await;
    }

    /// Manual: Operating, "Add a node".
    async fn scale_up(&mut self) {
        self.wait_all_ready().await;
        let host = self.actor.shape().nodes + 1;
        if self.actor.one_in(2) {
            self.join_and_cancel(host).await;
        }
        self.join(host).await;
        self.expected_member_count += 1;
        self.wait_ready(host).await;
        if !self.actor.shape().has_partitions() {
            return;
        }
        let Some(manager) = open_manager(&self.actor, &self.client, Phase::WorkOver).await else { return };
        // Rebalances the replicas, so that the new node gets its share.
        self.retry("a plan has started", || async { manager.start_plan().await.map_err(error_text) }).await;
        let check_ended = || async {
            match manager.progress() {
                Some(progress) => Err(format!("{progress:?}")),
                None => Ok(()),
            }
        };
        self.retry("the plan has ended", check_ended).await;
    }

    /// Manual: Operating, "Remove a node".
    async fn scale_down(&mut self, host: u64) {
        let Some(node) = self.wait_all_ready_and_find_node(host).await else { return };
        if self.actor.shape().has_partitions() {
            self.drain(node).await;
        }
        // The node can leave by itself, with its own certificate.
        let own_client = self.actor.open_client(Caller::Node(node));
        let remover = if self.actor.one_in(2) { &own_client } else { &self.client };
        let remove = || async { remover.change_members(vec![Step::Remove(node)]).await.map_err(error_text) };
        let members = self.retry("the node is removed", remove).await;
        self.expected_member_count -= 1;
        self.wait_all_ready().await;
        let Some((leader_host, _)) =
            hosts_and_nodes_of(&members).into_iter().find(|(_, member)| Some(*member) == members.leader)
        else {
            return;
        };
        // The certificate of the removed node must no longer give access.
        let entries_max = 1;
        match own_client.entries(&initial_address_of(leader_host), LogIndex::new(1), entries_max).await {
            Ok(_) => self.report_violation(format!("node {node} can read the log after its removal")),
            Err(ClientError::Rejected(_)) => self.actor.record_coverage(Mark::RemovedNodeRefused),
            Err(_) => {}
        }
    }

    /// Marks a node as the only draining one, and waits until it has no replicas.
    async fn drain(&self, node: NodeId) {
        let Some(manager) = open_manager(&self.actor, &self.client, Phase::WorkOver).await else { return };
        let attempt = || async {
            // Each replica of a partition needs a node of its own, so no other node may drain.
            let should_drain = |candidate: NodeId| candidate == node;
            let mismarked_node = manager.with_metadata(|metadata| {
                let mut nodes = metadata.nodes();
                nodes.find(|(id, record)| record.is_draining != should_drain(*id)).map(|(id, _)| id)
            });
            if let Some(mismarked_node) = mismarked_node {
                manager
                    .set_draining(mismarked_node, should_drain(mismarked_node))
                    .await
                    .map_err(error_text)?;
                return Err(format!("node {mismarked_node} was not marked"));
            }
            match manager.with_metadata(|metadata| metadata.partitions_of(node).next()) {
                Some(partition) => Err(format!("it has partition {partition}")),
                None => Ok(()),
            }
        };
        self.retry("the node is drained", attempt).await;
    }
}
