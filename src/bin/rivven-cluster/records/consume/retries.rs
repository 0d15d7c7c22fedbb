//! Decides whether `consume --follow` retries after access was denied, and suppresses repeated failure messages.

use rivven_cluster::access::{Access, DenialKind, Permissions, Resource};
use rivven_cluster::node::Caller;
use rivven_cluster::quic::Client;

#[derive(Clone, Copy)]
pub(super) struct RetryPolicy {
    /// Whether `--follow` is set. Without it, nothing is retried.
    is_following: bool,
    /// Whether the client has had the required grants at any time. If not, a missing grant is a mistake in the setup, and
    /// fails the command. Otherwise the grant was withdrawn, and may be restored.
    was_permitted: bool,
    /// The cause of the latest failure. `None` after a success.
    last_reported_cause: Option<FailureCause>,
}

#[derive(Clone, Copy, Eq, PartialEq)]
pub(super) enum FailureCause {
    /// A request has timed out.
    Outage,
    /// Access was denied.
    Denial(DenialKind),
}

impl RetryPolicy {
    /// Creates the policy. With `--follow`, this asks the cluster for the client's grants.
    pub(super) async fn new(
        client: &Client,
        is_following: bool,
        topic: &str,
        group: Option<&str>,
    ) -> RetryPolicy {
        let was_permitted = is_following && has_required_grants(client, topic, group).await;
        RetryPolicy { is_following, was_permitted, last_reported_cause: None }
    }

    pub(super) fn record_success(&mut self) {
        self.was_permitted = true;
        self.last_reported_cause = None;
    }

    /// Returns whether the command retries after this kind of denial.
    pub(super) fn should_retry(&self, denial: DenialKind) -> bool {
        let is_setup_mistake = denial == DenialKind::Permission && !self.was_permitted;
        self.is_following && !is_setup_mistake
    }

    /// Records a failure. Returns whether its cause is new, so that the caller should report it.
    pub(super) fn record_failure(&mut self, cause: FailureCause) -> bool {
        let is_new = self.last_reported_cause != Some(cause);
        self.last_reported_cause = Some(cause);
        is_new
    }
}

/// Returns whether the client may read the topic and join the group. Returns false if its grants cannot be fetched.
async fn has_required_grants(client: &Client, topic: &str, group: Option<&str>) -> bool {
    let Ok(grants) = client.own_grants().await else { return false };
    // A client without a list of grants is unrestricted.
    let Some(grants) = grants else { return true };
    // The principal would appear only in the text of a denial, which is discarded.
    let principal = Caller::Client.into();
    let has_grant = |access, resource, name| {
        Permissions::new(&principal, &grants).require_name(access, resource, name).is_ok()
    };
    has_grant(Access::Read, Resource::Topic, topic)
        && group.is_none_or(|group| has_grant(Access::Write, Resource::Group, group))
}
