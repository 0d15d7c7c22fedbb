//! Decides which denials `consume --follow` waits through, and reports each kind of failure once.

use rivven_cluster::access::{Access, DenialKind, Permissions, Resource};
use rivven_cluster::node::Caller;
use rivven_cluster::quic::Client;

#[derive(Clone, Copy)]
pub(super) struct Retries {
    follows: bool,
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

impl Retries {
    pub(super) async fn begin(client: &Client, follows: bool, topic: &str, group: Option<&str>) -> Retries {
        let was_permitted = follows && is_permitted(client, topic, group).await;
        Retries { follows, was_permitted, last_reported_cause: None }
    }

    pub(super) fn record_success(&mut self) {
        self.was_permitted = true;
        self.last_reported_cause = None;
    }

    /// Returns whether the command waits until this denial ends.
    pub(super) fn should_retry(&self, denial: DenialKind) -> bool {
        self.follows && (self.was_permitted || denial != DenialKind::Permission)
    }

    /// Records a failure, and returns whether it differs from the last one.
    pub(super) fn record_failure(&mut self, cause: FailureCause) -> bool {
        let is_new = self.last_reported_cause != Some(cause);
        self.last_reported_cause = Some(cause);
        is_new
    }
}

async fn is_permitted(client: &Client, topic: &str, group: Option<&str>) -> bool {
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
