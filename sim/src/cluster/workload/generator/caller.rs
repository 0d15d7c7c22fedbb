//! A client of the generator, with the objects that it has opened and what it has learned.

use core::fmt::{Debug, Display};
use std::sync::Arc;

use rivven_cluster::client::{ClientError, ClientSession, PartitionSettings};
use rivven_cluster::id::LogIndex;
use rivven_cluster::quic::JoinToken;
use rivven_cluster::{Client, PartitionManager, node};

use crate::cluster::workload::actor::{Actor, random_lifetime};
use crate::cluster::workload::records::into_shared_manager;

/// `None` if a call has ended early, because it lacks an argument or has failed. The checkers have seen any failure.
pub(super) type CallResult = Option<()>;

/// Size of the range of unique numbers that each program has.
const NUMBERS_PER_PROGRAM: u32 = 100_000;

/// The state that a program of the generator keeps between its calls.
pub(super) struct Caller {
    pub(super) actor: Actor,
    pub(super) client: Client,
    pub(super) is_operator: bool,
    manager: Option<Arc<PartitionManager>>,
    /// An index that the manager's copy of the metadata has reached.
    pub(super) manager_index_min: LogIndex,
    session: Option<Arc<ClientSession>>,
    pub(super) tokens: Vec<JoinToken>,
    /// The last number that [`Caller::next_unique_number`] has returned.
    last_unique_number: u32,
}

impl Caller {
    pub(super) fn new(actor: Actor, is_operator: bool, manager: Option<Arc<PartitionManager>>) -> Caller {
        let client = open_client(&actor, is_operator);
        let last_unique_number =
            u32::try_from(actor.program_id + 1).expect("a run has few programs") * NUMBERS_PER_PROGRAM;
        Caller {
            actor,
            client,
            is_operator,
            manager,
            manager_index_min: LogIndex::default(),
            session: None,
            tokens: Vec::new(),
            last_unique_number,
        }
    }

    /// Continues with a client that knows nothing about the cluster yet.
    pub(super) fn reconnect(&mut self) {
        self.client = open_client(&self.actor, self.is_operator);
        self.manager = None;
        self.session = None;
    }

    /// Returns a large number that no other call of the run uses. The model recognizes the effect of a call by it.
    pub(super) fn next_unique_number(&mut self) -> u32 {
        self.last_unique_number += 1;
        self.last_unique_number
    }

    pub(super) async fn manager(&mut self) -> Option<Arc<PartitionManager>> {
        if self.manager.is_none() {
            self.manager_index_min = self.actor.progress().commit_index;
            let settings = PartitionSettings {
                virtual_nodes: self.actor.pick([1, 16, 128])?,
                ..PartitionSettings::default()
            };
            let request = PartitionManager::open(self.client.clone(), settings);
            self.manager = self.actor.call(request).await.ok().map(into_shared_manager);
        }
        self.manager.clone()
    }

    pub(super) fn knows_topics(&self) -> bool {
        self.manager
            .as_ref()
            .is_some_and(|manager| manager.with_metadata(|metadata| metadata.partitions() > 0))
    }

    /// Returns its session, which may have expired.
    pub(super) async fn session(&mut self) -> Option<Arc<ClientSession>> {
        if self.session.is_none() {
            let request = self.client.open_session(random_lifetime(&self.actor));
            self.session = self.actor.call(request).await.ok().map(Arc::new);
        }
        self.session.clone()
    }

    /// Returns whether a write that has failed may have taken effect. Forgets a session that has expired.
    pub(super) fn may_have_written(&mut self, error: &ClientError) -> bool {
        if *error == ClientError::SessionExpired {
            self.session = None;
        }
        // The session may have expired between a lost reply and the retry.
        matches!(error, ClientError::Unknown(_) | ClientError::SessionExpired)
    }

    /// Returns the result of a call that must fail without an operator certificate, and is permitted with one.
    #[track_caller]
    pub(super) fn check_privileged<T: Debug, E: Display>(&self, result: Result<T, E>) -> Option<T> {
        if self.is_operator
            && let Err(error) = &result
        {
            let error = error.to_string();
            let is_forbidden = error.contains(&node::Rejection::Forbidden.to_string());
            self.actor.require(!is_forbidden, &error);
        }
        let value = result.ok()?;
        self.actor.require(self.is_operator, &value);
        Some(value)
    }
}

pub(super) fn open_client(actor: &Actor, is_operator: bool) -> Client {
    actor.open_client(if is_operator { node::Caller::Operator } else { node::Caller::Client })
}
