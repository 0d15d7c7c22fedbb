//! [`ClientSession`]: exactly-once commands.
//!
//! This module sends the requests of two sans-IO types, and waits for the replies:
//!
//! * [`Numbers`] is the state of a session. `begin` assigns a sequence number, `answered` handles the reply to its command,
//!   and `end` frees it.
//! * [`Place`] is the state of one entry in the queue of a [lock or another recipe](super::recipes). `change` and `query`
//!   return its next transaction or query, and `changed` and `answered` handle their results.

use core::time::Duration;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use tokio::runtime::Handle;
use tokio::sync::{Mutex as AsyncMutex, Notify};
use tokio::time::{Instant as TokioInstant, sleep, timeout_at};

use super::lifecycle::{PendingGuard, Stage};
use super::watch::HandledAnswer;
use super::{PreparedCall, RequestKind, expect_committed};
use crate::application::kv::Query;
use crate::base::id::LogIndex;
use crate::base::primitives::lock;
use crate::base::time::Instant;
use crate::client::{Answered, ClientError, Committed, LeaseTime, Numbers, Place, check_command_length};
use crate::cluster_state::session::{Proposal, Ticket};
use crate::node::{Reply, Request};
use crate::quic::Client;

/// Delay before a failed request is repeated.
pub(super) const RETRY_DELAY: Duration = Duration::from_millis(100);
/// The empty command, for a proposal that only renews or ends its session.
const NO_COMMAND: Bytes = Bytes::new();
/// Delay before a release is repeated after a denial, or after the loss of the lease.
const BACKGROUND_RETRY_DELAY: Duration = Duration::from_secs(1);

/// Something that a client releases in the background.
pub(super) enum Releasable {
    Session,
    /// An entry in the queue of a lock or another recipe.
    QueueEntry(Box<Place>),
}

/// When [`ClientSession::leave_queue`] returns.
#[derive(Clone, Copy, Eq, PartialEq)]
pub(super) enum LeaveMode {
    /// As soon as the queue entry is removed.
    Immediately,
    /// When the other participants of the barrier have left, too.
    WaitForOthers,
}

/// A session, in which each command is applied exactly once despite retries.
///
/// Create one with [`Client::open_session`]. Each command carries a sequence number, and the cluster caches its answer,
/// so the client can safely retry after a lost connection or a failover. Clones share the session, and can send
/// commands concurrently.
///
/// The session expires when it is unused for its lifetime. Dropping it does not end it; call [`end`](Self::end) for
/// that. A [`Lease`](crate::Lease) is a session that renews itself.
///
/// # Examples
///
/// ```
/// use std::time::Duration;
///
/// use rivven_cluster::kv::{Operation, Test, Transaction};
/// use rivven_cluster::{Client, ClientError};
///
/// /// Returns whether this call claimed the job, even if the first response is lost.
/// async fn claim(client: &Client) -> Result<bool, ClientError> {
///     let session = client.open_session(Duration::from_secs(60)).await?;
///     let claim = Transaction::new()
///         .when("jobs/7", Test::Absent)
///         .then(Operation::put("jobs/7", "claimed"));
///     let is_claimed = session.transact(&claim).await?.is_met;
///     session.end().await?;
///     Ok(is_claimed)
/// }
/// ```
#[derive(Clone)]
pub struct ClientSession {
    /// Set for the session of a lease, which ends when its last clone is dropped.
    #[expect(dead_code, reason = "it does its work when it is dropped")]
    end_on_drop: Option<Arc<SessionGuard>>,
    client: Client,
    id: LogIndex,
    /// The sequence numbers of the commands, and the time for which the session is valid.
    sequence_numbers: Arc<Mutex<Numbers>>,
    /// Held by the command that gets the next sequence number, so that commands are numbered in FIFO order.
    numbering_lock: Arc<AsyncMutex<()>>,
    /// Notified when a command has freed its sequence number, and when the session has ended.
    number_freed: Arc<Notify>,
    /// Whether the commands of this clone release a lock or the like, so that they are still sent during a graceful shutdown.
    is_releasing: bool,
}

/// Ends a session in the background when it is dropped, on whatever thread.
struct SessionGuard {
    session: ClientSession,
    runtime: Handle,
    /// Makes a shutdown wait briefly for the application to drop the lease.
    _lease_guard: PendingGuard,
}

impl Drop for SessionGuard {
    fn drop(&mut self) {
        let session = self.session.clone();
        self.session.client.spawn_release(&self.runtime, async move {
            session.release(Releasable::Session).await;
        });
    }
}

impl ClientSession {
    /// Makes the session end when its last clone is dropped.
    pub(super) fn with_end_on_drop(self) -> ClientSession {
        let _lease_guard = self.client.shared.lifecycle.held_leases.register();
        let end_on_drop = SessionGuard { session: self.clone(), runtime: Handle::current(), _lease_guard };
        ClientSession { end_on_drop: Some(Arc::new(end_on_drop)), ..self }
    }

    /// Returns a clone whose commands are still sent during a graceful shutdown.
    pub(super) fn clone_for_release(&self) -> ClientSession {
        ClientSession { is_releasing: true, ..self.clone() }
    }

    /// Releases something that was dropped, and retries through an outage. An expired session releases everything.
    ///
    /// After a denial or the loss of the lease, this returns, and a background task retries for as long as the session may be
    /// open. That task does not keep the lease alive, and a shutdown does not wait for it.
    pub(super) async fn release(&self, releasable: Releasable) {
        loop {
            match self.try_release(&releasable).await {
                Ok(()) | Err(ClientError::Closed) => return,
                Err(ClientError::Unavailable(_) | ClientError::Unknown(_)) if self.is_certainly_open() => {
                    sleep(RETRY_DELAY).await
                }
                Err(_) => break,
            }
        }
        // Without the guard, this clone does not delay the end of the session.
        let session = ClientSession { end_on_drop: None, ..self.clone() };
        self.client.spawn(&Handle::current(), async move {
            loop {
                if session.lease_time().has_certainly_expired(session.client.now()) {
                    return;
                }
                if session.try_release(&releasable).await.is_ok() {
                    return;
                }
                sleep(BACKGROUND_RETRY_DELAY).await;
            }
        });
    }

    async fn try_release(&self, releasable: &Releasable) -> Result<(), ClientError> {
        match releasable {
            Releasable::Session => self.end().await,
            Releasable::QueueEntry(queue_entry) => {
                self.leave_queue(Place::clone(queue_entry), LeaveMode::Immediately).await?;
                Ok(())
            }
        }
    }

    /// Returns whether the session is certainly still open. Otherwise the cluster may have expired it.
    pub(super) fn is_certainly_open(&self) -> bool {
        self.lease_time().until().is_some_and(|valid_until| self.client.now() < valid_until)
    }

    /// Ends the session, which deletes its ephemeral keys. Later commands in the session fail.
    ///
    /// Once this has succeeded, a command whose outcome is unknown has either been applied or never will be.
    ///
    /// Below feature level 4 ([`SESSIONS_END`](crate::session::SESSIONS_END)), the cluster keeps the session until it
    /// expires, and can still apply such a command.
    ///
    /// # Errors
    ///
    /// Fails like [`ClientSession::propose`]. The session then expires after its lifetime.
    pub async fn end(&self) -> Result<(), ClientError> {
        let _release_guard = self.client.begin_release();
        self.client.fail_if_shutdown_reached(Stage::Stopping).await?;
        if lock(&self.sequence_numbers).has_ended() {
            return Ok(());
        }
        let deadline = self.client.now() + self.client.request_timeout();
        // This reserved sequence number ends the session.
        self.send_command(Ticket::END, &NO_COMMAND, deadline).await?;
        lock(&self.sequence_numbers).mark_ended();
        self.number_freed.notify_waiters();
        Ok(())
    }

    /// Returns the client that opened the session.
    #[must_use]
    pub fn client(&self) -> &Client {
        &self.client
    }

    /// Returns the ID of the session, which is the index of the log entry that opened it.
    #[must_use]
    pub fn id(&self) -> LogIndex {
        self.id
    }

    /// Proposes an encoded command, and retries until it has been applied exactly once or the client's timeout expires.
    ///
    /// The session limits the commands in flight to the number of answers that the cluster caches: 1,024, or fewer if
    /// they would exceed 4 MiB in total. Further calls wait.
    ///
    /// # Errors
    ///
    /// - [`ClientError::SessionExpired`] if the session has ended. An earlier attempt may have been applied.
    /// - [`ClientError::Unknown`] if the timeout expired after the command was sent, or if its answer was lost and is
    ///   no longer cached. The command is applied at most once, possibly later. Another call is a new command, so end
    ///   the session and read before you retry.
    /// - The other errors of [`Client::propose`].
    pub async fn propose(&self, command: Bytes) -> Result<Committed, ClientError> {
        check_command_length(&command)?;
        self.propose_unchecked(command).await
    }

    /// Renews the session without applying a command.
    ///
    /// Requires feature level 3 ([`LEASES`](crate::session::LEASES)).
    ///
    /// # Errors
    ///
    /// Fails like [`ClientSession::propose`].
    pub async fn renew(&self) -> Result<(), ClientError> {
        self.propose_unchecked(NO_COMMAND).await?;
        Ok(())
    }

    /// Like [`ClientSession::propose`], but does not check the length of the command.
    async fn propose_unchecked(&self, command: Bytes) -> Result<Committed, ClientError> {
        let _write_guard =
            if self.is_releasing { self.client.begin_release() } else { self.client.begin_write().await? };
        let mut is_renumbered = false;
        // The timeout starts once the command has a sequence number, and a retry under a new number does not restart it.
        let mut command_deadline = None;
        loop {
            let number_guard = self.assign_sequence_number(is_renumbered).await?;
            let deadline =
                *command_deadline.get_or_insert_with(|| self.client.now() + self.client.request_timeout());
            if let Some(reply) = self.send_command(number_guard.number, &command, deadline).await? {
                return expect_committed(reply);
            }
            is_renumbered = true;
        }
    }

    /// Renews a lease. Unlike [`renew`](Self::renew), this uses a reserved sequence number, so it waits for no other command.
    pub(super) async fn renew_lease(&self) -> Result<(), ClientError> {
        let deadline = self.client.now() + self.client.request_timeout();
        self.send_command(Numbers::RENEWAL, &NO_COMMAND, deadline).await?;
        Ok(())
    }

    /// Sends a command until it is answered. Returns `None` if it has to be sent again under a new sequence number.
    async fn send_command(
        &self,
        sequence_number: u64,
        command: &Bytes,
        deadline: Instant,
    ) -> Result<Option<Reply>, ClientError> {
        let make_request = || {
            // The ticket names the session and the sequence number, by which the cluster detects a duplicate.
            let ticket = lock(&self.sequence_numbers).ticket(sequence_number);
            Request::Propose(Proposal::Once { ticket, command: command.clone() })
        };
        // A shutdown already waits for this command, so `AdmittedWrite` sends it even while the client drains.
        let mut call =
            PreparedCall::new(make_request(), RequestKind::AdmittedWrite, self.client.now(), deadline);
        call.make_retry = Some(&make_request);
        let reply = self.client.run_call(&mut call).await?;
        lock(&self.sequence_numbers).answered(self.client.now(), sequence_number, reply, &call.attempts)
    }

    /// Assigns the next sequence number, as soon as the limit on commands in flight allows.
    ///
    /// `is_renumbered` says that the command is being retried, because the session has rejected its earlier number.
    async fn assign_sequence_number(
        &self,
        is_renumbered: bool,
    ) -> Result<SequenceNumberGuard<'_>, ClientError> {
        let _numbering_guard = self.numbering_lock.lock().await;
        loop {
            let number_freed = self.number_freed.notified();
            let number = lock(&self.sequence_numbers).begin(is_renumbered)?;
            if let Some(number) = number {
                return Ok(SequenceNumberGuard { session: self, number });
            }
            number_freed.await;
        }
    }

    /// Removes a queue entry, as soon as no earlier command can recreate it. Returns whether the entry still existed.
    pub(super) async fn leave_queue(
        &self,
        mut queue_entry: Place,
        mode: LeaveMode,
    ) -> Result<bool, ClientError> {
        let waits_for_others = mode == LeaveMode::WaitForOthers;
        self.client.fail_if_shutdown_reached(Stage::Stopping).await?;
        let releasing_session = self.clone_for_release();
        queue_entry.leave(&lock(&self.sequence_numbers));
        // `removal` returns the transaction that removes the entry, or `None` while an earlier command that could
        // recreate the entry is in flight.
        let removal = loop {
            let number_freed = self.number_freed.notified();
            if let Some(transaction) = queue_entry.removal(&lock(&self.sequence_numbers)) {
                break transaction;
            }
            number_freed.await;
        };
        let transacted = match releasing_session.transact_with_full_keys(&removal).await {
            // The entry was deleted with the session.
            Err(ClientError::SessionExpired) => return Ok(false),
            result => result?,
        };
        // `removed` fails only if the entry was already gone.
        let was_in_queue = queue_entry.removed(&transacted, waits_for_others).is_ok();
        // Finish leaving. At a barrier, this can wait for the other participants.
        let no_timeout = None;
        match releasing_session.wait_for_turn(&mut queue_entry, no_timeout).await {
            Err(ClientError::Closed) if waits_for_others => Err(ClientError::Unknown(
                "the participant has left the barrier, but its client was closed before the others had"
                    .to_owned(),
            )),
            Err(error) if waits_for_others => Err(error),
            // For a participant that does not wait for others, the steps after the removal are only cleanup, and may fail.
            Ok(()) | Err(_) => Ok(was_in_queue),
        }
    }

    /// Runs the queries and transactions of a queue entry until it may proceed. Waits at most `wait_timeout` for other
    /// participants.
    pub(super) async fn wait_for_turn(
        &self,
        queue_entry: &mut Place,
        wait_timeout: Option<Duration>,
    ) -> Result<(), ClientError> {
        // The timeout starts with the first watch.
        let mut wait_deadline = None;
        loop {
            // `queue_entry` asks for a transaction or a query, or for neither once it may proceed.
            let result = if let Some(transaction) = queue_entry.change() {
                self.transact_with_full_keys(&transaction)
                    .await
                    .map(|transacted| queue_entry.changed(&transacted))
            } else if let Some(query) = queue_entry.query() {
                let on_answer = |response: &Answered| {
                    let has_changes = queue_entry.answered(response.applied, &response.answer)?;
                    Ok(HandledAnswer { value: (), has_changes })
                };
                let run_query = self.client.query_or_watch_store(&query, on_answer);
                if matches!(query, Query::Watch { .. })
                    && let Some(wait_timeout) = wait_timeout
                {
                    let deadline = *wait_deadline.get_or_insert_with(|| TokioInstant::now() + wait_timeout);
                    timeout_at(deadline, run_query).await.map_err(|_elapsed| ClientError::NotFree)?
                } else {
                    run_query.await
                }
            } else {
                return Ok(());
            };
            match result {
                Ok(()) => {}
                // Retry through an outage: the participant keeps its queue entry for as long as its lease lasts.
                Err(ClientError::Unavailable(_) | ClientError::Unknown(_)) => {
                    if !self.is_certainly_open() {
                        return Err(ClientError::LeaseLost);
                    }
                    sleep(RETRY_DELAY).await;
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Stops relying on the session, which the client can no longer renew.
    pub(super) fn mark_lease_lost(&self) {
        lock(&self.sequence_numbers).mark_lease_lost();
    }

    /// Returns until when the session certainly lasts, and when it has to be renewed.
    pub(super) fn lease_time(&self) -> LeaseTime {
        lock(&self.sequence_numbers).time()
    }
}

/// The sequence number of a command in flight. It is freed when the caller stops waiting, whatever the outcome.
struct SequenceNumberGuard<'a> {
    session: &'a ClientSession,
    number: u64,
}

impl Drop for SequenceNumberGuard<'_> {
    fn drop(&mut self) {
        lock(&self.session.sequence_numbers).end(self.number);
        self.session.number_freed.notify_waiters();
    }
}

/// # Sessions
impl Client {
    /// Opens a [session](ClientSession), in which each command is applied exactly once despite retries.
    ///
    /// The session expires when it is unused for `lifetime`, which is clamped to between 1 s and 24 h.
    ///
    /// # Errors
    ///
    /// Returns [`ClientError::TooManySessions`] if the cluster's session table is full, or if this client has its
    /// quota. Otherwise fails like [`Client::propose`]. A session whose reply was lost expires by itself. See
    /// `docs/operate/access.md#sessions`.
    #[expect(clippy::wildcard_enum_match_arm, reason = "a reply of any other kind is equally wrong")]
    pub async fn open_session(&self, lifetime: Duration) -> Result<ClientSession, ClientError> {
        let request = Request::Propose(Proposal::Open { lifetime });
        let mut call = self.prepare_call(request, self.request_timeout(), RequestKind::Plain);
        match self.run_call(&mut call).await? {
            Reply::Opened { session: id } => {
                // Each attempt opens a session of its own, so only the last one counts.
                let numbers = Numbers::new(id, LeaseTime::new(lifetime, call.attempts.attempt_started_at()));
                Ok(ClientSession {
                    end_on_drop: None,
                    client: self.clone(),
                    id,
                    sequence_numbers: Arc::new(Mutex::new(numbers)),
                    numbering_lock: Arc::default(),
                    number_freed: Arc::default(),
                    is_releasing: false,
                })
            }
            // As the reply to `Open`, this means that the session table has no space.
            Reply::Expired => Err(ClientError::TooManySessions),
            other => Err(ClientError::unexpected_answer(&other)),
        }
    }
}
