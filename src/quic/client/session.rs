//! Sessions of the client. [`Numbers`] decides what is sent, and this module waits.

use core::time::Duration;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use tokio::runtime::Handle;
use tokio::sync::{Mutex as AsyncMutex, Notify};
use tokio::time::{Instant as TokioInstant, sleep, timeout_at};

use super::committed;
use crate::client::{Answered, ClientError, Committed, LeaseTime, Numbers, Place, check_length};
use crate::id::LogIndex;
use crate::kv::Query;
use crate::node::{Reply, Request};
use crate::quic::Client;
use crate::session::{Proposal, Ticket};
use crate::time::Instant;

/// Delay before a failed request is repeated.
pub(super) const PAUSE: Duration = Duration::from_millis(100);

/// A session of a [`Client`], opened by [`Client::open_session`]. Clones share it.
#[derive(Clone)]
pub struct ClientSession {
    /// Ends the session with the last clone, if it is that of a lease.
    #[expect(dead_code, reason = "it does its work when it is dropped")]
    ending: Option<Arc<Ending>>,
    client: Client,
    id: LogIndex,
    numbers: Arc<Mutex<Numbers>>,
    /// Lock of the command that gets the next number. Commands get their numbers in the order in which they came.
    turn: Arc<AsyncMutex<()>>,
    /// Wakes those who wait until a command has ended.
    freed: Arc<Notify>,
}

/// Ends a session in the background when it is dropped, on whatever thread.
struct Ending {
    session: ClientSession,
    runtime: Handle,
}

impl Drop for Ending {
    fn drop(&mut self) {
        let session = self.session.clone();
        // If this fails, the session ends when its lifetime has passed.
        self.runtime.spawn(async move { drop(session.end().await) });
    }
}

impl ClientSession {
    /// Returns the session with a guard that ends it.
    pub(super) fn ending_when_dropped(self) -> ClientSession {
        let ending = Ending { session: self.clone(), runtime: Handle::current() };
        ClientSession { ending: Some(Arc::new(ending)), ..self }
    }

    /// Ends the session at once, with the keys that belong to it. Later commands of this session are refused.
    ///
    /// Below feature level [`SESSIONS_END`](crate::session::SESSIONS_END), it ends when its lifetime has passed.
    ///
    /// # Errors
    ///
    /// As [`ClientSession::propose`]. The session then ends when its lifetime has passed.
    pub async fn end(&self) -> Result<(), ClientError> {
        if self.time().until().is_none() {
            return Ok(());
        }
        let until = self.client.now() + self.client.patience();
        self.send(Ticket::END, &Bytes::new(), until).await?;
        self.numbers().finish();
        self.freed.notify_waiters();
        Ok(())
    }

    /// Returns the client that opened the session.
    #[must_use]
    pub fn client(&self) -> &Client {
        &self.client
    }

    /// Returns the ID of the session.
    #[must_use]
    pub fn id(&self) -> LogIndex {
        self.id
    }

    /// Commits a command and executes it exactly once. The client resends it until the deadline whenever its answer is
    /// lost.
    ///
    /// Waits while as many commands are in flight as the session remembers answers: 1,024, or fewer if the answers are
    /// long, so that they stay below 4 MiB together.
    ///
    /// # Errors
    ///
    /// [`ClientError::SessionExpired`] if the session has ended; [`ClientError::Unknown`] if the deadline passed first,
    /// or if the answer was lost and the session has forgotten it; else as [`Client::propose`].
    pub async fn propose(&self, command: Bytes) -> Result<Committed, ClientError> {
        check_length(&command)?;
        self.propose_any(command).await
    }

    /// Renews the session without a command. Needs feature level [`LEASES`](crate::session::LEASES).
    ///
    /// # Errors
    ///
    /// As [`ClientSession::propose`].
    pub async fn renew(&self) -> Result<(), ClientError> {
        self.propose_any(Bytes::new()).await.map(drop)
    }

    async fn propose_any(&self, command: Bytes) -> Result<Committed, ClientError> {
        let (mut is_again, mut until) = (false, None);
        loop {
            let number = self.begin(is_again).await?;
            let until = *until.get_or_insert_with(|| self.client.now() + self.client.patience());
            if let Some(reply) = self.send(number.number, &command, until).await? {
                return committed(reply);
            }
            is_again = true;
        }
    }

    /// Renews a lease. Waits for no other command.
    pub(super) async fn renew_lease(&self) -> Result<(), ClientError> {
        let until = self.client.now() + self.client.patience();
        self.send(Numbers::RENEWAL, &Bytes::new(), until).await.map(drop)
    }

    /// Sends a command until it is answered. Returns `None` if it has to be sent again under another number.
    async fn send(&self, number: u64, command: &Bytes, until: Instant) -> Result<Option<Reply>, ClientError> {
        let request = || {
            let ticket = self.numbers().ticket(number);
            Request::Propose(Proposal::Once { ticket, command: command.clone() })
        };
        let (reply, call) = self.client.carry_out_until(until, request, false).await?;
        self.numbers().answered(self.client.now(), number, reply, &call)
    }

    /// Assigns the next number as soon as one is available.
    async fn begin(&self, is_again: bool) -> Result<UnderWay<'_>, ClientError> {
        let _turn = self.turn.lock().await;
        loop {
            let freed = self.freed.notified();
            let number = self.numbers().begin(is_again)?;
            if let Some(number) = number {
                return Ok(UnderWay { session: self, number });
            }
            freed.await;
        }
    }

    /// Removes a place from its queue for good, as soon as no earlier command can bring it back. With `waits`, the place of a
    /// barrier then waits until the others have left, too. Returns whether the place was there until now.
    pub(super) async fn leave(&self, mut place: Place, waits: bool) -> Result<bool, ClientError> {
        place.leave(&self.numbers());
        let removal = loop {
            let freed = self.freed.notified();
            let removal = place.removal(&self.numbers());
            match removal {
                Some(removal) => break removal,
                None => freed.await,
            }
        };
        let done = match self.execute(&removal).await {
            Err(ClientError::SessionExpired) => return Ok(false),
            done => done?,
        };
        let was_there = place.removed(&done, waits).is_ok();
        let followed = self.follow(&mut place, None).await;
        // Without a wait, what is left is only to tidy up.
        if waits { followed.map(|()| was_there) } else { Ok(was_there) }
    }

    /// Carries out what a participant of a queue has to do next, until it may go on. It waits no longer than `patience` for the
    /// others.
    pub(super) async fn follow(
        &self,
        place: &mut Place,
        patience: Option<Duration>,
    ) -> Result<(), ClientError> {
        let mut gives_up = None;
        loop {
            let answered = if let Some(change) = place.change() {
                self.execute(&change).await.map(|done| place.changed(&done))
            } else if let Some(query) = place.query() {
                let answer = |answer: &Answered| Ok(((), place.answered(answer.applied, &answer.answer)?));
                let answered = self.client.ask_map_for(&query, answer);
                if let (Query::Watch { .. }, Some(patience)) = (&query, patience) {
                    let until = *gives_up.get_or_insert_with(|| TokioInstant::now() + patience);
                    timeout_at(until, answered).await.map_err(|_| ClientError::NotFree)?
                } else {
                    answered.await
                }
            } else {
                return Ok(());
            };
            match answered {
                // The participant keeps its place as long as its lease.
                Err(ClientError::Unavailable(_) | ClientError::Unknown(_)) => sleep(PAUSE).await,
                answered => answered?,
            }
        }
    }

    /// Returns until when the session certainly lasts, and when it has to be renewed.
    pub(super) fn time(&self) -> LeaseTime {
        self.numbers().time()
    }

    fn numbers(&self) -> MutexGuard<'_, Numbers> {
        self.numbers.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Number of a command in flight. It is released when the caller stops waiting, whatever the outcome.
struct UnderWay<'a> {
    session: &'a ClientSession,
    number: u64,
}

impl Drop for UnderWay<'_> {
    fn drop(&mut self) {
        self.session.numbers().end(self.number);
        self.session.freed.notify_waiters();
    }
}

impl Client {
    /// Opens a session, in which each command is executed only once although the client resends it when its answer is
    /// lost. The session ends when it is not used for `lifetime`, see [`LIFETIMES`](crate::session::LIFETIMES).
    ///
    /// # Errors
    ///
    /// As [`Client::propose`]. If the answer is lost, the opened session expires by itself.
    pub async fn open_session(&self, lifetime: Duration) -> Result<ClientSession, ClientError> {
        let until = self.now() + self.patience();
        let request = || Request::Propose(Proposal::Open { lifetime });
        match self.carry_out_until(until, request, false).await? {
            (Reply::Opened { session: id }, call) => {
                // Each attempt opens a session of its own, so only the last one counts.
                let numbers = Numbers::new(id, LeaseTime::new(lifetime, call.sent()));
                let (client, numbers) = (self.clone(), Arc::new(Mutex::new(numbers)));
                let (turn, freed) = (Arc::default(), Arc::default());
                Ok(ClientSession { ending: None, client, id, numbers, turn, freed })
            }
            (Reply::Expired, _) => Err(ClientError::TooManySessions),
            (other, _) => Err(ClientError::unexpected(&other)),
        }
    }
}
