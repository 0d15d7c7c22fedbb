//! Requests of operators: list the members of a cluster and change them.
//!
//! Each request finds the leader by itself. A request may be resent although an earlier attempt was carried out, so a
//! change that is already in effect counts as done.

use core::time::Duration;

use tokio::time::{Instant, sleep};

use crate::id::{NodeId, PeerName};
use crate::node::{MemberStatus, Members, Part, Rejection, Reply, Request};
use crate::quic::{Client, ClientError};
use crate::raft::{ChangeError, Step};

/// Interval between two checks whether a change has taken effect.
const INTERVAL: Duration = Duration::from_millis(50);

#[expect(clippy::wildcard_enum_match_arm, reason = "a reply of any other kind is equally wrong")]
impl Client {
    /// Lists the members, as seen by the leader.
    ///
    /// # Errors
    ///
    /// [`ClientError::Unavailable`] if no leader answers in time.
    pub async fn members(&self) -> Result<Members, ClientError> {
        let deadline = Instant::now() + self.patience();
        loop {
            // Any node answers and names the leader. Only the leader knows how far the logs of the others have come.
            let members = match self.carry_out(|| Request::Members).await? {
                Reply::Members(members) => *members,
                other => return Err(ClientError::unexpected(&other)),
            };
            let is_complete = members.members.iter().any(|member| member.matched.is_some());
            if is_complete || Instant::now() >= deadline {
                return Ok(members);
            }
            let leader = members.members.iter().find(|member| Some(member.node) == members.leader);
            self.prefer(leader.and_then(|leader| leader.address.clone()));
            sleep(INTERVAL).await;
        }
    }

    /// Adds a node as a learner. It receives the log as soon as it runs. With `votes` it becomes a voter when it has
    /// caught up. Needs an operator's certificate.
    ///
    /// # Errors
    ///
    /// [`ClientError::Rejected`] if the change is invalid; else as [`Client::propose`].
    pub async fn add_member(
        &self,
        node: NodeId,
        address: PeerName,
        votes: bool,
    ) -> Result<Members, ClientError> {
        let request = || Request::AddMember { node, address: address.clone(), votes };
        self.change(request, &|members| find(members, node).is_some()).await
    }

    /// Promotes, demotes and removes members in one change. A change of several voters goes through a joint membership;
    /// this returns when the cluster has left it. Needs an operator's certificate, unless a node removes itself.
    ///
    /// # Errors
    ///
    /// As [`Client::add_member`].
    pub async fn change_members(&self, steps: Vec<Step>) -> Result<Members, ClientError> {
        let is_done =
            |members: &Members| !members.is_joint && steps.iter().all(|step| is_in_effect(members, *step));
        self.change(|| Request::ChangeMembers(steps.clone()), &is_done).await
    }

    /// Transfers leadership to the voter `to`, or to the most up-to-date voter. Needs an operator's certificate.
    ///
    /// # Errors
    ///
    /// [`ClientError::Rejected`] if there is no such voter, or it did not take over in time.
    pub async fn transfer_leadership(&self, to: Option<NodeId>) -> Result<Option<NodeId>, ClientError> {
        if to.is_some() && self.members().await?.leader == to {
            return Ok(to);
        }
        match self.carry_out(|| Request::HandOver { to }).await? {
            Reply::HandedOver { leader } => Ok(leader),
            other => Err(ClientError::unexpected(&other)),
        }
    }

    async fn change(
        &self,
        request: impl Fn() -> Request,
        is_done: &(dyn Fn(&Members) -> bool + Sync),
    ) -> Result<Members, ClientError> {
        let deadline = Instant::now() + self.patience();
        loop {
            let before = self.members().await?;
            if is_done(&before) {
                return Ok(before);
            }
            let refused = match self.carry_out(&request).await {
                Ok(Reply::Done { .. }) => None,
                Ok(other) => return Err(ClientError::unexpected(&other)),
                Err(ClientError::Rejected(rejection)) => Some(rejection),
                Err(error) => return Err(error),
            };
            let passes = matches!(
                refused,
                None | Some(Rejection::Change(ChangeError::UnderWay) | Rejection::NotCaughtUp(_))
            );
            let now = self.members().await?;
            match refused {
                _ if is_done(&now) => return Ok(now),
                Some(rejection) if !passes || Instant::now() >= deadline => return Err(rejection.into()),
                _ => sleep(INTERVAL).await,
            }
        }
    }
}

fn find(members: &Members, node: NodeId) -> Option<&MemberStatus> {
    members.members.iter().find(|member| member.node == node)
}

fn is_in_effect(members: &Members, step: Step) -> bool {
    let part = find(members, step.node()).map(|member| member.part);
    match step {
        Step::AddLearner(_) => part.is_some(),
        Step::Promote(_) => part == Some(Part::Voter),
        Step::Demote(_) => part == Some(Part::Learner),
        Step::Remove(node) => members.removed.contains(&node) && part.is_none(),
        Step::Suspend(node) => members.suspended.contains(&node),
    }
}
