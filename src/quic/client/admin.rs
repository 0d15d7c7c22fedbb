//! Administration: lists and changes the members of a cluster, and raises its feature level.
//!
//! A request may be retried although an earlier attempt succeeded, so a change that is already in effect counts as a
//! success.

use core::time::Duration;
use std::sync::atomic::Ordering;

use tokio::time::{Instant, sleep};

use super::lifecycle::Stage;
use crate::base::features::TRANSACTIONS;
use crate::base::id::{NodeId, PeerName};
use crate::cluster_state::session::Proposal;
use crate::node::{MemberStatus, Members, Part, Rejection, Reply, Request};
use crate::partition::metadata::{Command, FEATURE_LEVEL_FIRST, Refusal as MetadataRefusal};
use crate::quic::{Client, ClientError};
use crate::raft::{ChangeError, Step};

/// Interval between two checks whether a change has taken effect.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Interval between two attempts to remove a node with the only copy of a partition. It is long, because each attempt
/// appears in the audit log.
const ONLY_COPY_RETRY_DELAY: Duration = Duration::from_secs(2);

/// The supported feature level (`features`) in a refusal about a member that has not registered its level yet.
const LEVEL_UNREPORTED: u16 = 0;

/// # Administration
#[expect(clippy::wildcard_enum_match_arm, reason = "a reply of any other kind is equally wrong")]
impl Client {
    /// Returns the members of the cluster, with the leader and the replication progress of each.
    ///
    /// If no leader answers before the timeout, this returns another node's view, which lacks the progress and may be
    /// stale.
    ///
    /// # Errors
    ///
    /// Returns [`ClientError::Unavailable`] if no node answers before the timeout.
    pub async fn members(&self) -> Result<Members, ClientError> {
        let deadline = Instant::now() + self.request_timeout();
        loop {
            // Any node answers and names the leader. Only the leader reports the match index of the members.
            let members = self.members_of_any_node().await?;
            let is_from_leader = members.members.iter().any(|member| member.matched.is_some());
            if is_from_leader || Instant::now() >= deadline {
                return Ok(members);
            }
            let leader = members.leader.and_then(|node| find_member(&members, node));
            self.prefer_node(leader.and_then(|leader| leader.address.clone()));
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns the members as the first node that answers knows them, which needs no leader.
    ///
    /// # Errors
    ///
    /// Fails like [`Client::members`].
    pub async fn members_of_any_node(&self) -> Result<Members, ClientError> {
        match self.call(Request::Members).await? {
            Reply::Members(members) => Ok(*members),
            other => Err(ClientError::unexpected_answer(&other)),
        }
    }

    /// Adds a node as a learner, and returns the new membership.
    ///
    /// The node receives the log as soon as it runs. If `becomes_voter` is `true`, it is promoted to a voter when it has caught
    /// up. Requires an operator certificate.
    ///
    /// # Errors
    ///
    /// Returns [`ClientError::Rejected`] if the change is invalid or not permitted. Otherwise fails like
    /// [`Client::propose`].
    pub async fn add_member(
        &self,
        node: NodeId,
        address: PeerName,
        becomes_voter: bool,
    ) -> Result<Members, ClientError> {
        let make_request = || Request::AddMember { node, address: address.clone(), votes: becomes_voter };
        let is_in_effect = |members: &Members| find_member(members, node).is_some();
        self.repeat_until_in_effect(make_request, &is_in_effect).await
    }

    /// Promotes, demotes and removes members in one change, and returns the new membership.
    ///
    /// A change of several voters uses joint consensus, and this returns when the cluster has left it. Requires an
    /// operator certificate, unless a node removes itself.
    ///
    /// # Errors
    ///
    /// Returns [`Rejection::OnlyCopy`] after the client's timeout if a node to be removed keeps running with the only complete
    /// copy of a partition. Otherwise fails like [`Client::add_member`].
    pub async fn change_members(&self, steps: Vec<Step>) -> Result<Members, ClientError> {
        let is_in_effect = |members: &Members| {
            !members.is_joint && steps.iter().all(|step| is_step_in_effect(members, *step))
        };
        self.repeat_until_in_effect(|| Request::ChangeMembers(steps.clone()), &is_in_effect).await
    }

    /// Transfers Raft leadership to the voter `target`, or to the most up-to-date voter if that is `None`.
    ///
    /// Returns the new leader, which is never `None`. Requires an operator certificate.
    ///
    /// # Errors
    ///
    /// Returns [`ClientError::Rejected`] if there is no such voter, or if the leader has kept its role. Returns
    /// [`ClientError::Unknown`] if it has stepped down, but that voter does not lead. Otherwise fails like
    /// [`Client::propose`].
    pub async fn transfer_leadership(&self, target: Option<NodeId>) -> Result<Option<NodeId>, ClientError> {
        if let Some(target) = target
            && self.members().await?.leader == Some(target)
        {
            return Ok(Some(target));
        }
        let operation_client = self.begin_compound_operation().await?;
        let leader = match operation_client.call(Request::HandOver { to: target }).await? {
            // The leader has stepped down without learning who the new leader is.
            Reply::HandedOver { leader: None } => operation_client.members().await?.leader,
            Reply::HandedOver { leader } => leader,
            other => return Err(ClientError::unexpected_answer(&other)),
        };
        let Some(leader) = leader else {
            return Err(ClientError::Unknown(
                "the leader has stepped down, and no node has taken over".to_owned(),
            ));
        };
        if let Some(target) = target
            && leader != target
        {
            return Err(ClientError::Unknown(format!("node {leader} leads instead of node {target}")));
        }
        Ok(Some(leader))
    }

    /// Repeats a membership change until `is_in_effect` accepts the members, and returns them.
    ///
    /// All requests form one [operation](super::operation), which a shutdown waits for.
    async fn repeat_until_in_effect(
        &self,
        make_request: impl Fn() -> Request + Sync,
        is_in_effect: &(dyn Fn(&Members) -> bool + Sync),
    ) -> Result<Members, ClientError> {
        let operation_client = self.begin_compound_operation().await?;
        let deadline = Instant::now() + self.request_timeout();
        loop {
            let members_before = operation_client.members().await?;
            if is_in_effect(&members_before) {
                return Ok(members_before);
            }
            // `None` if the leader has accepted the request, although the change may not be complete yet.
            let rejection = match operation_client.call(make_request()).await {
                Ok(Reply::Done { .. }) => None,
                Ok(other) => return Err(ClientError::unexpected_answer(&other)),
                Err(ClientError::Rejected(rejection)) => Some(rejection),
                Err(error) => return Err(error),
            };
            let members_after = operation_client.members().await?;
            if is_in_effect(&members_after) {
                return Ok(members_after);
            }
            match rejection {
                Some(rejection) if !is_transient(&rejection) || Instant::now() >= deadline => {
                    return Err(rejection.into());
                }
                Some(Rejection::OnlyCopy(_)) => sleep(ONLY_COPY_RETRY_DELAY).await,
                Some(_) | None => sleep(POLL_INTERVAL).await,
            }
        }
    }

    /// Raises the cluster's feature level to 3, which transactions, leases and watches require.
    ///
    /// The methods that need this level call it for you. It does nothing if the level is already 3 or higher. Raising
    /// the level is irreversible. See `docs/operate/upgrade.md`.
    ///
    /// # Errors
    ///
    /// Fails like [`Client::raise_feature_level_to`].
    pub async fn raise_feature_level(&self) -> Result<(), ClientError> {
        self.fail_if_shutdown_reached(Stage::Stopping).await?;
        if self.shared.supports_transactions.load(Ordering::Relaxed) {
            return Ok(());
        }
        self.raise_feature_level_to(TRANSACTIONS).await?;
        self.shared.supports_transactions.store(true, Ordering::Relaxed);
        Ok(())
    }

    /// Raises the cluster's feature level to at least `level`.
    ///
    /// See `docs/reference/compatibility.md#feature-levels`.
    ///
    /// This is irreversible. Levels above 3 ([`TRANSACTIONS`]) require an operator certificate.
    ///
    /// # Errors
    ///
    /// Returns [`ClientError::NotUpgraded`] if a node does not support the level or has not reported its support in
    /// time, or if the certificate does not permit the change. Otherwise fails like [`Client::propose`].
    pub async fn raise_feature_level_to(&self, level: u16) -> Result<(), ClientError> {
        let guessed_level = FEATURE_LEVEL_FIRST;
        self.compare_and_set_feature_level(guessed_level, level).await
    }

    /// Like [`Client::raise_feature_level`], but ignores the cached level, which is too high if the cluster was
    /// restored from an older backup.
    pub(super) async fn raise_feature_level_uncached(&self) -> Result<(), ClientError> {
        self.shared.supports_transactions.store(false, Ordering::Relaxed);
        self.raise_feature_level().await
    }

    /// Returns whether a feature level is in effect already.
    ///
    /// While a node has not registered, the cluster refuses a request to raise the level even if there is nothing to raise.
    async fn has_feature_level(&self, level: u16) -> bool {
        self.metadata().await.is_ok_and(|(_index, metadata)| metadata.feature_level() >= level)
    }

    /// Raises the level with a compare-and-set. `expected_level` is a guess, which a refusal corrects.
    #[expect(clippy::wildcard_enum_match_arm, reason = "every other refusal is equally final")]
    async fn compare_and_set_feature_level(
        &self,
        mut expected_level: u16,
        target_level: u16,
    ) -> Result<(), ClientError> {
        let deadline = Instant::now() + self.request_timeout();
        // The error of an earlier attempt that may have raised the level.
        let mut unknown_outcome_error = None;
        // Counts from the last answer. Otherwise one attempt that is lost near the deadline would hide all refusals before it.
        let mut answer_deadline = deadline;
        loop {
            let command = Box::new(Command::SetFeatureLevel { from: expected_level, to: target_level });
            let result = self.call(Request::Propose(Proposal::Metadata(command))).await;
            if !matches!(result, Err(ClientError::Unknown(_))) {
                answer_deadline = Instant::now() + self.request_timeout();
            }
            let refusal = match result {
                // The command is committed, and the metadata state machine has applied or refused it.
                Ok(Reply::Ordered { answer, .. }) => match *answer {
                    Ok(_) => return Ok(()),
                    Err(refusal) => refusal,
                },
                Ok(other) => return Err(ClientError::unexpected_answer(&other)),
                // A member has not registered its supported level, which does not matter if there is nothing to raise.
                Err(ClientError::Rejected(Rejection::Unregistered(_)))
                    if self.has_feature_level(target_level).await =>
                {
                    return Ok(());
                }
                // A node that has just started may register in a moment.
                Err(ClientError::Rejected(Rejection::Unregistered(_))) if Instant::now() < deadline => {
                    self.shared.back_off(deadline).await;
                    continue;
                }
                // The command is idempotent, so a later answer can settle its outcome.
                Err(error @ ClientError::Unknown(_)) if Instant::now() < answer_deadline => {
                    unknown_outcome_error = Some(error);
                    self.shared.back_off(answer_deadline).await;
                    continue;
                }
                Err(ClientError::Rejected(reason @ Rejection::Unregistered(_))) => {
                    return Err(cannot_raise_error(&reason));
                }
                Err(ClientError::Rejected(reason @ Rejection::Forbidden))
                    if unknown_outcome_error.is_none() =>
                {
                    return Err(cannot_raise_error(&reason));
                }
                // After an unknown outcome, the error must not claim that nothing has changed.
                Err(error) => return Err(unknown_outcome_error.unwrap_or(error)),
            };
            match refusal {
                MetadataRefusal::FeatureLevel { current } if current >= target_level => return Ok(()),
                // The guess was wrong, so retry from the actual level.
                MetadataRefusal::FeatureLevel { current } if current != expected_level => {
                    expected_level = current;
                }
                // A member has not registered yet, as with `Rejection::Unregistered` above.
                MetadataRefusal::NodeLacksFeatures { features: LEVEL_UNREPORTED, .. }
                    if self.has_feature_level(target_level).await =>
                {
                    return Ok(());
                }
                MetadataRefusal::NodeLacksFeatures { features: LEVEL_UNREPORTED, .. }
                    if Instant::now() < deadline =>
                {
                    self.shared.back_off(deadline).await;
                }
                refusal => return Err(ClientError::NotUpgraded(refusal.to_string())),
            }
        }
    }
}

/// Returns whether a rejected membership change may succeed if it is retried.
fn is_transient(rejection: &Rejection) -> bool {
    // The leader can report `OnlyCopy` because it mistakes a node that has just stopped for a running one.
    matches!(
        rejection,
        Rejection::Change(ChangeError::UnderWay) | Rejection::NotCaughtUp(_) | Rejection::OnlyCopy(_)
    )
}

fn cannot_raise_error(reason: &Rejection) -> ClientError {
    ClientError::NotUpgraded(format!("cannot raise the feature level: {reason}"))
}

fn find_member(members: &Members, node: NodeId) -> Option<&MemberStatus> {
    members.members.iter().find(|member| member.node == node)
}

fn is_step_in_effect(members: &Members, step: Step) -> bool {
    let role = find_member(members, step.node()).map(|member| member.part);
    match step {
        Step::AddLearner(_) => role.is_some(),
        Step::Promote(_) => role == Some(Part::Voter),
        Step::Demote(_) => role == Some(Part::Learner),
        Step::Remove(node) => members.removed.contains(&node) && role.is_none(),
        Step::Suspend(node) => members.suspended.contains(&node),
    }
}
