//! Commands and queries for the application's state machine, with types or as bytes.

use core::marker::PhantomData;
use core::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, sleep};

use super::session::PAUSE;
use super::{HELD_BACK_MAX, committed};
use crate::client::check_length;
use crate::node::{Reply, Request};
use crate::quic::{Answered, Client, ClientError, ClientSession, Committed};
use crate::session::Proposal;
use crate::typed::{Done, Replicated, Typed, decode_done};
use crate::wire::codec;

/// A client that sends typed commands and queries to a [`Replicated`] state.
///
/// It borrows a client or a session, and costs nothing to create. The nodes must run the same `T`, wrapped in
/// [`Typed`].
///
/// - [`Client::typed`] does not retry a command whose outcome is unknown, and returns [`ClientError::Unknown`].
/// - [`ClientSession::typed`] retries, and applies each command exactly once. Use it for commands that are not
///   idempotent.
///
/// # Examples
///
/// ```
/// use std::time::Duration;
///
/// use rivven_cluster::state_machine::Context;
/// use rivven_cluster::{RaftConfig, RaftNode, Replicated, Typed};
/// use serde::{Deserialize, Serialize};
///
/// #[derive(Clone, Default, Deserialize, Serialize)]
/// struct Counter(u64);
///
/// impl Replicated for Counter {
///     type Command = u64; // the amount to add
///     type Answer = u64;
///     type Query = ();
///     type Reply = u64;
///
///     fn apply(&mut self, _context: &Context, amount: u64) -> u64 {
///         self.0 = self.0.saturating_add(amount);
///         self.0
///     }
///
///     fn query(&self, (): ()) -> u64 {
///         self.0
///     }
/// }
///
/// #[tokio::main]
/// async fn main() -> Result<(), Box<dyn std::error::Error>> {
///     let config = RaftConfig { base_port: 9393, ..RaftConfig::default() };
///     let node =
///         RaftNode::with_state_machine(config, Typed::new(Counter::default())).await?;
///
///     let session = node.client().open_session(Duration::from_secs(60)).await?;
///     let counter = session.typed::<Counter>();
///     assert_eq!(counter.apply(&5).await?, 5);
///     assert_eq!(counter.query(&()).await?, 5);
///     Ok(node.shutdown().await?)
/// }
/// ```
pub struct TypedClient<'a, T> {
    client: &'a Client,
    session: Option<&'a ClientSession>,
    state: PhantomData<fn() -> T>,
}

/// # Your own state machine
///
/// Use [`typed`](Self::typed) for a [`Replicated`] state. The other methods exchange bytes with a
/// [`StateMachine`](crate::StateMachine).
impl Client {
    /// Returns a client that sends typed commands and queries to the [`Replicated`] state `T`.
    #[must_use]
    pub fn typed<T: Replicated>(&self) -> TypedClient<'_, T> {
        TypedClient { client: self, session: None, state: PhantomData }
    }

    /// Proposes an encoded command, and waits until it is committed and applied.
    ///
    /// The client does not retry a command whose outcome is unknown. Use a [session](Client::open_session) for that.
    ///
    /// # Errors
    ///
    /// - [`ClientError::Unknown`] if the command may or may not have been applied.
    /// - [`ClientError::Unavailable`] if no node accepted the command before the timeout. It was not applied.
    /// - [`ClientError::Rejected`] if the command is not allowed, for example because it is too large. It was not
    ///   applied.
    pub async fn propose(&self, command: Bytes) -> Result<Committed, ClientError> {
        check_length(&command)?;
        committed(self.carry_out(|| Request::Propose(Proposal::Command(command.clone()))).await?)
    }

    /// Runs an encoded, linearizable query.
    ///
    /// The query sees every write that was acknowledged to any client before the call. It appends nothing to the log.
    ///
    /// # Errors
    ///
    /// - [`ClientError::Unavailable`] if no node answered before the timeout.
    /// - [`ClientError::AnswerTooLarge`] if the answer does not fit into one message.
    /// - [`ClientError::Rejected`] if the query is too large, or the state machine panicked on it.
    ///
    /// A query changes nothing, so it never fails with [`ClientError::Unknown`].
    pub async fn query(&self, query: Bytes) -> Result<Answered, ClientError> {
        self.query_for(self.patience(), query, false).await
    }

    /// Runs an encoded query as a long poll.
    ///
    /// The node delays its answer until the state machine
    /// [has something to report](crate::state_machine::StateMachine::waits_for), for up to five seconds. It then
    /// answers in any case, so call this in a loop.
    ///
    /// # Errors
    ///
    /// Fails like [`Client::query`].
    pub async fn watch_query(&self, query: Bytes) -> Result<Answered, ClientError> {
        self.query_for(HELD_BACK_MAX + self.patience(), query, true).await
    }

    async fn query_for(
        &self,
        patience: Duration,
        query: Bytes,
        is_long_poll: bool,
    ) -> Result<Answered, ClientError> {
        check_length(&query)?;
        let until = self.now() + patience;
        let request = || Request::Query { query: query.clone() };
        match self.carry_out_until(until, request, is_long_poll).await? {
            (Reply::Answer { applied, answer }, _) => Ok(Answered { applied, answer }),
            (other, _) => Err(ClientError::unexpected(&other)),
        }
    }
}

impl ClientSession {
    /// Returns a client for the [`Replicated`] state `T` that applies each command exactly once.
    #[must_use]
    pub fn typed<T: Replicated>(&self) -> TypedClient<'_, T> {
        TypedClient { client: self.client(), session: Some(self), state: PhantomData }
    }
}

impl<T: Replicated> TypedClient<'_, T> {
    /// Proposes a command, waits until it is applied, and returns its answer.
    ///
    /// During a rolling upgrade, this retries until the cluster has activated the version that the command
    /// [needs](Replicated::needs).
    ///
    /// # Errors
    ///
    /// Returns [`ClientError::VersionTooLow`] if that version is not activated before the timeout, and
    /// [`ClientError::Answer`] if the cluster cannot decode the command or the client cannot decode the answer.
    /// Otherwise fails like [`Client::propose`], or like [`ClientSession::propose`] in a session.
    pub async fn apply(&self, command: &T::Command) -> Result<T::Answer, ClientError> {
        let (deadline, encoded) = (Instant::now() + self.client.patience(), Typed::<T>::command(command));
        loop {
            let committed = self.propose(encoded.clone()).await?;
            match decode_done(&committed.answer) {
                Ok(Done::Answer(answer)) => return Ok(answer),
                Ok(Done::TooEarly(_)) if Instant::now() + PAUSE < deadline => sleep(PAUSE).await,
                Ok(Done::TooEarly(in_force)) => {
                    return Err(ClientError::VersionTooLow { needed: T::needs(command), in_force });
                }
                Ok(Done::Malformed) => {
                    return Err(ClientError::Answer("the cluster cannot decode this command".to_owned()));
                }
                Err(error) => {
                    let index = committed.at.index;
                    return Err(ClientError::Answer(format!(
                        "the command was applied at index {index}, but its answer cannot be decoded: {error}"
                    )));
                }
            }
        }
    }

    async fn propose(&self, command: Bytes) -> Result<Committed, ClientError> {
        match self.session {
            Some(session) => session.propose(command).await,
            None => self.client.propose(command).await,
        }
    }

    /// Runs a linearizable query, and returns its reply.
    ///
    /// # Errors
    ///
    /// Returns [`ClientError::Answer`] if the cluster cannot decode the query or the client cannot decode the reply.
    /// Otherwise fails like [`Client::query`].
    pub async fn query(&self, query: &T::Query) -> Result<T::Reply, ClientError> {
        Self::reply(&self.client.query(Typed::<T>::query_of(query)).await?)
    }

    /// Runs a query as a long poll.
    ///
    /// The node delays its reply while [`Replicated::waits`] returns `true`, for up to five seconds. It then replies in
    /// any case, so call this in a loop and check the reply.
    ///
    /// # Errors
    ///
    /// Fails like [`query`](TypedClient::query).
    pub async fn watch(&self, query: &T::Query) -> Result<T::Reply, ClientError> {
        // The node answers after a few seconds in any case.
        Self::reply(&self.client.watch_query(Typed::<T>::query_of(query)).await?)
    }

    fn reply(answered: &Answered) -> Result<T::Reply, ClientError> {
        let reply: Option<T::Reply> =
            codec::decode(&answered.answer).map_err(|error| ClientError::Answer(error.to_string()))?;
        reply.ok_or_else(|| ClientError::Answer("the cluster cannot decode this query".to_owned()))
    }
}
