//! Commands and queries for the application's state machine, with types or as bytes.

use core::marker::PhantomData;
use core::time::Duration;

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::time::{Instant, sleep, sleep_until};

use super::RequestKind;
use super::lifecycle::Stage;
use super::session::RETRY_DELAY;
use super::watch::POLL_INTERVAL_MIN;
use super::{LONG_POLL_DURATION_MAX, expect_committed};
use crate::application::kv;
use crate::application::typed::encoding::{
    self, CommandResult, Messages, QueryMode, QueryResult, check_round_trip, decode_command_result,
};
use crate::application::typed::{DatabaseApi, OnDatabase, Replicated};
use crate::base::codec;
use crate::base::id::LogIndex;
use crate::client::{Failure, check_command_length};
use crate::cluster_state::session::Proposal;
use crate::node::protocol::request::NodeRequest;
use crate::node::{MachineStatus, Rejection, Reply, Request};
use crate::quic::{Answered, Client, ClientError, ClientSession, Committed};

/// The version of a state machine before any version is activated.
const FIRST_VERSION: u16 = 1;

/// A client that sends typed commands and queries to a [`Replicated`] state, or to a [database](DatabaseApi).
///
/// It borrows a client or a session, and costs nothing to create. The nodes must run the same `T`, wrapped in
/// [`Typed`](crate::Typed).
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
/// use rivven_cluster::testing::TestCluster;
/// use rivven_cluster::{Replicated, Typed};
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
///     let cluster = TestCluster::start(1, || Typed::new(Counter::default())).await?;
///
///     let session = cluster.client(1).open_session(Duration::from_secs(60)).await?;
///     let counter = session.typed::<Counter>();
///     assert_eq!(counter.apply(&5).await?, 5);
///     assert_eq!(counter.query(&()).await?, 5);
///     Ok(cluster.shutdown().await?)
/// }
/// ```
pub struct TypedClient<'a, T> {
    client: &'a Client,
    /// The session in which commands are applied exactly once; `None` proposes them without one.
    session: Option<&'a ClientSession>,
    /// The client holds no `T`, so it is `Send` and `Sync` for any `T`.
    state_type: PhantomData<fn() -> T>,
}

/// # Your own state machine
///
/// Use [`typed`](Self::typed) for a [`Replicated`] state. The other methods exchange bytes with a
/// [`StateMachine`](crate::StateMachine).
impl Client {
    /// Returns a client that sends typed commands and queries to the [`Replicated`] state `T`.
    #[must_use]
    pub fn typed<T: Replicated>(&self) -> TypedClient<'_, T> {
        TypedClient { client: self, session: None, state_type: PhantomData }
    }

    /// Returns a client that sends typed commands and queries to a state on disk with the [`DatabaseApi`] `A`.
    #[must_use]
    pub fn database<A: DatabaseApi>(&self) -> TypedClient<'_, OnDatabase<A>> {
        TypedClient { client: self, session: None, state_type: PhantomData }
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
        check_command_length(&command)?;
        expect_committed(self.call(Request::Propose(Proposal::Command(command))).await?)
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
        self.query_with_timeout(self.request_timeout(), query, RequestKind::Plain).await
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
        self.query_with_timeout(LONG_POLL_DURATION_MAX + self.request_timeout(), query, RequestKind::LongPoll)
            .await
    }

    /// Waits until the node in this process has applied the log up to `index`, such as that of a [`Committed`] write.
    ///
    /// # Errors
    ///
    /// Returns [`ClientError::Unavailable`] if that takes longer than the client's timeout, or if the client is not that
    /// of a [`RaftNode`](crate::RaftNode).
    pub async fn wait_applied(&self, index: LogIndex) -> Result<(), ClientError> {
        self.read_from_local_node(|| NodeRequest::AwaitApplied(index).into()).await?;
        Ok(())
    }

    /// Runs an encoded query on the node in this process, as soon as that node has applied the log up to `after`.
    ///
    /// This needs no round trip to the leader, and may miss commands after that index. Pass the index of your last write
    /// to read your own writes, or the default index for whatever the node has.
    ///
    /// # Errors
    ///
    /// Fails like [`Client::wait_applied`] and [`Client::query`].
    pub async fn query_local(&self, after: LogIndex, query: Bytes) -> Result<Answered, ClientError> {
        check_command_length(&query)?;
        self.wait_applied(after).await?;
        self.read_from_local_node(|| Request::QueryStale { query: query.clone() }).await
    }

    /// Sends a read to the node in this process, and retries while the node is busy or not ready.
    async fn read_from_local_node(
        &self,
        make_request: impl Fn() -> Request + Sync,
    ) -> Result<Answered, ClientError> {
        let unavailable = |reason: &str| ClientError::Unavailable(reason.to_owned());
        let local_node = self
            .shared
            .local_node
            .get()
            .ok_or_else(|| unavailable("this client has no node in its process"))?;
        let deadline = Instant::now() + self.request_timeout();
        loop {
            self.fail_if_shutdown_reached(Stage::Stopping).await?;
            // An `AwaitApplied` request waits in the node until the index is applied.
            let is_long_poll = true;
            let sender = self.shared.sender();
            let pending_reply = local_node.request(sender, make_request(), deadline, is_long_poll);
            match self.unless_closed(pending_reply).await? {
                Ok(Reply::Answer { applied, answer }) => return Ok(Answered { applied, answer }),
                // These rejections are temporary.
                Ok(Reply::Rejected(Rejection::Busy | Rejection::Unconfirmed | Rejection::NotFormed)) => {
                    self.shared.back_off(deadline).await;
                }
                Ok(Reply::Rejected(rejection)) => return Err(rejection.into()),
                Ok(other) => return Err(ClientError::unexpected_answer(&other)),
                // A read has no effect, so a lost reply does not make its outcome unknown.
                Err(Failure::Lost(reason)) => return Err(unavailable(&reason)),
                Err(failure) => return Err(failure.into()),
            }
            if Instant::now() >= deadline {
                return Err(unavailable("the node in this process is busy or behind"));
            }
        }
    }

    async fn query_with_timeout(
        &self,
        timeout: Duration,
        query: Bytes,
        kind: RequestKind,
    ) -> Result<Answered, ClientError> {
        check_command_length(&query)?;
        let reply = self.run_call(&mut self.prepare_call(Request::Query { query }, timeout, kind)).await?;
        let Reply::Answer { applied, answer } = reply else {
            return Err(ClientError::unexpected_answer(&reply));
        };
        Ok(Answered { applied, answer })
    }
}

impl ClientSession {
    /// Returns a client for the [`Replicated`] state `T` that applies each command exactly once.
    #[must_use]
    pub fn typed<T: Replicated>(&self) -> TypedClient<'_, T> {
        TypedClient { client: self.client(), session: Some(self), state_type: PhantomData }
    }

    /// Returns a client for a state on disk with the [`DatabaseApi`] `A` that applies each command exactly once.
    #[must_use]
    pub fn database<A: DatabaseApi>(&self) -> TypedClient<'_, OnDatabase<A>> {
        TypedClient { client: self.client(), session: Some(self), state_type: PhantomData }
    }
}

impl<T: Messages> TypedClient<'_, T> {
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
        self.apply_indexed(command).await.map(|(_, answer)| answer)
    }

    /// Like [`apply`](TypedClient::apply), but also returns the log index of the command.
    ///
    /// Pass the index to [`query_local`](TypedClient::query_local) to read your own write.
    ///
    /// # Errors
    ///
    /// Fails like [`apply`](TypedClient::apply).
    pub async fn apply_indexed(&self, command: &T::Command) -> Result<(LogIndex, T::Answer), ClientError> {
        let deadline = Instant::now() + self.client.request_timeout();
        let encoded_command = encoding::encode_command::<T>(command)
            .map_err(|error| encoding_error("the command cannot be encoded", &error))?;
        loop {
            let Committed { at: position, answer: encoded_result } =
                self.propose(encoded_command.clone()).await?;
            let describe_problem = |problem: &str| {
                format!("the command was applied at index {}, but its answer {problem}", position.index)
            };
            // The arms that do not return are those in which the command needs a later version of the state machine.
            let (needed_version, active_version) = match decode_command_result(&encoded_result) {
                Ok(CommandResult::Answer(answer)) => return Ok((position.index, answer)),
                Ok(CommandResult::TooEarly(active_version)) => (T::needed_version(command), active_version),
                Ok(CommandResult::NoMachine) => {
                    // The cluster runs only the key-value store, so the command needs at least the next version.
                    let active_version = self.active_version_of_kv_store().await?;
                    let next_version = active_version.saturating_add(1);
                    (T::needed_version(command).max(next_version), active_version)
                }
                Ok(CommandResult::Malformed) => return Err(Self::undecodable_error("command", command)),
                Ok(CommandResult::Unencodable(reason)) => {
                    return Err(encoding_error(&describe_problem("cannot be encoded"), &reason));
                }
                Err(error) => return Err(encoding_error(&describe_problem("cannot be decoded"), &error)),
            };
            if Instant::now() + RETRY_DELAY >= deadline {
                return Err(ClientError::VersionTooLow { needed: needed_version, in_force: active_version });
            }
            sleep(RETRY_DELAY).await;
        }
    }

    /// Returns the active version of a cluster that has only the key-value store. Fails if no later version can add `T`.
    async fn active_version_of_kv_store(&self) -> Result<u16, ClientError> {
        let reply = self.client.call(NodeRequest::Health.into()).await?;
        let status: Option<MachineStatus> = reply.decode_node_reply();
        // The *rules* of a state machine are its name and its versions.
        let Some(active_rules) = status.and_then(|status| status.in_force) else { return Ok(FIRST_VERSION) };
        T::supported_rules()
            .check(&active_rules)
            .map_err(|mismatch| ClientError::Answer(mismatch.to_string()))?;
        Ok(active_rules.version)
    }

    /// Returns the error for a value that a node could not decode. Decoding it locally shows whether the types differ.
    fn undecodable_error<V: DeserializeOwned + Serialize>(value_kind: &str, value: &V) -> ClientError {
        let problem = format!("the cluster cannot decode this {value_kind}");
        match check_round_trip(value, T::depth_max()) {
            Ok(()) => ClientError::Answer(format!("{problem}, so its nodes have another type for it")),
            Err(error) => encoding_error(&problem, &error),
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
        self.query_without_waiting(query, |encoded_query| self.client.query(encoded_query)).await
    }

    /// Runs a query on the node in this process, as soon as that node has applied the log up to `after`.
    ///
    /// This needs no round trip to the leader, and may miss commands after that index.
    ///
    /// # Errors
    ///
    /// Fails like [`query`](TypedClient::query), and like [`Client::query_local`].
    pub async fn query_local(&self, after: LogIndex, query: &T::Query) -> Result<T::Reply, ClientError> {
        self.query_without_waiting(query, |encoded_query| self.client.query_local(after, encoded_query)).await
    }

    /// Waits until [`Replicated::waits`] returns `false` for a query, and then returns its reply.
    ///
    /// This has no timeout while the cluster answers, and is cancel safe. A node of a release before 0.1.3 replies after
    /// the next command or after five seconds, even if the query still waits.
    ///
    /// # Errors
    ///
    /// Fails like [`query`](TypedClient::query).
    pub async fn watch(&self, query: &T::Query) -> Result<T::Reply, ClientError> {
        loop {
            let next_poll_at = Instant::now() + POLL_INTERVAL_MIN;
            let send = |encoded_query| self.client.watch_query(encoded_query);
            if let Some(reply) = self.send_query(query, QueryMode::Watch, send).await? {
                return Ok(reply);
            }
            sleep_until(next_poll_at).await;
        }
    }

    /// Sends a query with `send`, and asks the node to answer at once.
    async fn query_without_waiting<F: Future<Output = Result<Answered, ClientError>>>(
        &self,
        query: &T::Query,
        send: impl Fn(Bytes) -> F,
    ) -> Result<T::Reply, ClientError> {
        match self.send_query(query, QueryMode::Now, send).await? {
            Some(reply) => Ok(reply),
            // The node has answered that the query still waits, which only a watch may do.
            None => Err(ClientError::unexpected_answer(&QueryResult::<()>::Waits)),
        }
    }

    /// Sends a query with `send`. Returns `None` if the query is a watch that has nothing to report yet.
    async fn send_query<F: Future<Output = Result<Answered, ClientError>>>(
        &self,
        query: &T::Query,
        mode: QueryMode,
        send: impl Fn(Bytes) -> F,
    ) -> Result<Option<T::Reply>, ClientError> {
        let encode_with_mode = |mode: Option<QueryMode>| {
            encoding::encode_query::<T>(query, mode)
                .map_err(|error| encoding_error("the query cannot be encoded", &error))
        };
        let mut answer = send(encode_with_mode(Some(mode))?).await?.answer;
        // A node of an earlier release knows no mode, and returns an empty answer to a query that it cannot decode.
        let is_resent_without_mode = answer.is_empty();
        if is_resent_without_mode {
            answer = send(encode_with_mode(None)?).await?.answer;
        }
        match codec::decode(&answer) {
            Ok(QueryResult::Reply(reply)) => Ok(Some(reply)),
            // `Plain` is the reply to a query without a mode.
            Ok(QueryResult::Plain(reply)) if is_resent_without_mode => Ok(Some(reply)),
            Ok(QueryResult::Waits) => Ok(None),
            Ok(QueryResult::Unencodable(reason)) => {
                Err(encoding_error("the reply cannot be encoded", &reason))
            }
            // The node cannot decode the query without a mode either.
            _ if answer.is_empty() => Err(Self::undecodable_error("query", query)),
            // The key-value store has read the query as a key that does not exist.
            _ if !is_resent_without_mode && kv::Answer::decode(&answer) == Ok(kv::Answer::Value(None)) => {
                Err(ClientError::Answer(
                    "the cluster has only the key-value store so far; upgrade all nodes".to_owned(),
                ))
            }
            // No node sends `Nothing`, nor `Plain` for a query with a mode.
            Ok(QueryResult::Nothing | QueryResult::Plain(_)) => Err(ClientError::unexpected_answer(&answer)),
            Err(error) => Err(encoding_error("the reply cannot be decoded", &error)),
        }
    }
}

/// Returns the error for a value that does not survive a round trip through bincode. [`ClientError::Answer`] covers commands
/// and queries, too.
fn encoding_error(problem: &str, reason: &impl core::fmt::Display) -> ClientError {
    ClientError::Answer(format!(
        "{problem}: {reason}; client and nodes need the same types, without `skip_serializing_if`, `flatten`, `tag`, \
         `untagged` or `serde_json::Value`"
    ))
}
