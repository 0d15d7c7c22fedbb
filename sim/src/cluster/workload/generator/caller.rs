//! The state of one program that makes random calls: its client, partition manager, session and join tokens.

use core::fmt::{Debug, Display};
use std::sync::Arc;

use rivven_cluster::client::{ClientError, ClientSession, PartitionSettings};
use rivven_cluster::id::LogIndex;
use rivven_cluster::quic::JoinToken;
use rivven_cluster::{Client, PartitionManager, node};

use crate::cluster::workload::actor::{Actor, random_session_lifetime};
use crate::cluster::workload::records::into_shared_manager;

/// Lets a random call end early with `?` if it lacks an argument or has failed. [`Actor::call`] reports any failure.
pub(super) type CallResult = Option<()>;

/// Size of the range of unique numbers that each program has.
const NUMBERS_PER_PROGRAM: u32 = 100_000;

/// The state that a program of the generator keeps between its calls.
pub(super) struct RandomCaller {
    pub(super) actor: Actor,
    pub(super) client: Client,
    /// Whether `client` has an operator certificate.
    pub(super) is_operator: bool,
    /// Opened on first use.
    manager: Option<Arc<PartitionManager>>,
    /// A log index that the manager's copy of the metadata is known to have reached.
    pub(super) manager_index_min: LogIndex,
    /// Opened on first use, and again after it has expired.
    session: Option<Arc<ClientSession>>,
    /// The join tokens that this caller has created.
    pub(super) join_tokens: Vec<JoinToken>,
    /// The last number that [`next_unique_number`](Self::next_unique_number) has returned.
    last_unique_number: u32,
}

impl RandomCaller {
    pub(super) fn new(
        actor: Actor,
        is_operator: bool,
        manager: Option<Arc<PartitionManager>>,
    ) -> RandomCaller {
        let client = open_client(&actor, is_operator);
        // The first range is skipped, so that all numbers are large.
        let range_index = u32::try_from(actor.program_id + 1).expect("a run has few programs");
        let last_unique_number = range_index * NUMBERS_PER_PROGRAM;
        RandomCaller {
            actor,
            client,
            is_operator,
            manager,
            manager_index_min: LogIndex::default(),
            session: None,
            join_tokens: Vec::new(),
            last_unique_number,
        }
    }

    /// Continues with a client that knows nothing about the cluster yet.
    pub(super) fn reconnect(&mut self) {
        self.client = open_client(&self.actor, self.is_operator);
        self.manager = None;
        self.session = None;
    }

    /// Returns a large number that no other call of the run uses, by which the checkers recognize the call's effect.
    pub(super) fn next_unique_number(&mut self) -> u32 {
        self.last_unique_number += 1;
        self.last_unique_number
    }

    /// Returns the partition manager, or `None` if it cannot be opened now.
    pub(super) async fn manager(&mut self) -> Option<Arc<PartitionManager>> {
        if self.manager.is_none() {
            // A new manager fetches metadata that is at least as recent as what the cluster has committed now.
            self.manager_index_min = self.actor.progress().commit_index;
            let virtual_nodes = self.actor.pick([1, 16, 128]).expect("there are three");
            let settings = PartitionSettings { virtual_nodes, ..PartitionSettings::default() };
            let request = PartitionManager::open(self.client.clone(), settings);
            self.manager = self.actor.call(request).await.ok().map(into_shared_manager);
        }
        self.manager.clone()
    }

    /// Returns whether the manager's copy of the metadata has any partition.
    pub(super) fn knows_topics(&self) -> bool {
        self.manager
            .as_ref()
            .is_some_and(|manager| manager.with_metadata(|metadata| metadata.partitions() > 0))
    }

    /// Returns the session, which may have expired, or `None` if it cannot be opened now.
    pub(super) async fn session(&mut self) -> Option<Arc<ClientSession>> {
        if self.session.is_none() {
            let request = self.client.open_session(random_session_lifetime(&self.actor));
            self.session = self.actor.call(request).await.ok().map(Arc::new);
        }
        self.session.clone()
    }

    pub(super) fn forget_session_if_expired(&mut self, error: &ClientError) {
        if *error == ClientError::SessionExpired {
            self.session = None;
        }
    }

    /// Checks the result of a call that only operators may make, and returns its value if it has succeeded.
    ///
    /// [`Actor::check_result`] reports a violation, with its second argument as the evidence, if the call was forbidden to an
    /// operator or has succeeded for another client.
    #[track_caller]
    pub(super) fn check_privileged<T: Debug, E: Display>(&self, result: Result<T, E>) -> Option<T> {
        if self.is_operator
            && let Err(error) = &result
        {
            // The error types differ, but each includes the text of the rejection.
            let message = error.to_string();
            let is_forbidden = message.contains(&node::Rejection::Forbidden.to_string());
            self.actor.check_result(!is_forbidden, &message);
        }
        let value = result.ok()?;
        self.actor.check_result(self.is_operator, &value);
        Some(value)
    }
}

/// Returns whether a write that has failed with this error may have taken effect.
pub(super) fn may_have_written(error: &ClientError) -> bool {
    // The session may have expired between a lost reply and the retry.
    matches!(error, ClientError::Unknown(_) | ClientError::SessionExpired)
}

pub(super) fn open_client(actor: &Actor, is_operator: bool) -> Client {
    let certificate_role = if is_operator { node::Caller::Operator } else { node::Caller::Client };
    actor.open_client(certificate_role)
}
