//! Decides which denials `consume --follow` waits through, and reports each kind of failure once.

use rivven_cluster::access::{Access, DenialKind, Permissions, Resource};
use rivven_cluster::node::Caller;
use rivven_cluster::quic::Client;

#[derive(Clone, Copy)]
pub(super) struct RetryPolicy {
    is_following: bool,
    /// Whether the command has had its grants. One that never had them is a mistake, and fails.
    was_permitted: bool,
    /// The failure that was reported last.
    last_reported_cause: Option<FailureCause>,
}

#[derive(Clone, Copy, Eq, PartialEq)]
pub(super) enum FailureCause {
    Outage,
    Denial(DenialKind),
}

impl RetryPolicy {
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

    /// Returns whether the command waits until this denial ends.
    pub(super) fn should_retry(&self, denial: DenialKind) -> bool {
        self.is_following && (self.was_permitted || denial != DenialKind::Permission)
    }

    /// Records a failure, and returns whether it differs from the last one.
    pub(super) fn record_failure(&mut self, cause: FailureCause) -> bool {
        let is_new = self.last_reported_cause != Some(cause);
        self.last_reported_cause = Some(cause);
        is_new
    }
}

async fn has_required_grants(client: &Client, topic: &str, group: Option<&str>) -> bool {
    let Ok(grants) = client.own_grants().await else { return false };
    // A client without a list of grants is unrestricted.
    let Some(grants) = grants else { return true };
    let caller = Caller::Client.into();
    let has_grant = |access, resource, name| {
        Permissions::new(&caller, &grants).require_name(access, resource, name).is_ok()
    };
    has_grant(Access::Read, Resource::Topic, topic)
        && group.is_none_or(|group| has_grant(Access::Write, Resource::Group, group))
}
