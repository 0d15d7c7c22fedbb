//! [`DatabaseApi`]: the types of a database's commands and queries, in the encoding of a typed state.

use core::marker::PhantomData;

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::encoding::{self, CommandResult, DEPTH_MAX, DecodedQuery, Messages, QueryMode, QueryResult};
use crate::application::state_machine::{Context, DatabaseResult, Rules};

/// The commands and queries of a [`Database`](crate::state_machine::Database), as Rust types.
///
/// Implement it for a marker type, which clients can use without linking the storage engine. A client sends requests
/// through [`Client::database`](crate::Client::database), with or without [`WithMap`](crate::kv::WithMap). The database
/// passes the encoded requests to [`serve_command`](DatabaseApi::serve_command) and
/// [`serve_query`](DatabaseApi::serve_query).
///
/// The encoding is that of [`Replicated`](crate::Replicated), with the same restrictions on the types.
///
/// # Examples
///
/// ```
/// use rivven_cluster::state_machine::{Context, DatabaseApi, Rules};
///
/// struct Counter;
///
/// impl DatabaseApi for Counter {
///     type Command = u64;
///     type Answer = u64;
///     type Query = ();
///     type Reply = u64;
///
///     fn api_rules() -> Rules {
///         Rules::new("counter", 1..=1)
///     }
/// }
///
/// // In `Database::apply`:
/// let context = Context::default();
/// let command = Counter::encode_command(&5);
/// let mut sum = 0;
/// Counter::serve_command(&context, &command, |amount| {
///     sum += amount;
///     Ok(sum)
/// })?;
/// assert_eq!(sum, 5);
/// # Ok::<(), Box<dyn std::error::Error + Send + Sync>>(())
/// ```
pub trait DatabaseApi: Sized {
    /// A request that can change the state.
    type Command: DeserializeOwned + Serialize;
    /// The result of a command.
    type Answer: DeserializeOwned + Serialize;
    /// A read-only request.
    type Query: DeserializeOwned + Serialize;
    /// The result of a query.
    type Reply: DeserializeOwned + Serialize;

    /// Returns the name of the state machine and the versions that this binary supports.
    ///
    /// They must equal those of [`Database::rules`](crate::state_machine::Database::rules).
    #[must_use]
    fn api_rules() -> Rules;

    /// Returns the lowest version that can apply a command, like [`Replicated::needs`](crate::Replicated::needs).
    ///
    /// The default is the latest version that this binary supports.
    #[must_use]
    fn needs_version(_command: &Self::Command) -> u16 {
        *Self::api_rules().versions().end()
    }

    /// Returns whether a [watch](crate::client::TypedClient::watch) continues to wait after this reply. The default is `false`.
    #[must_use]
    fn keeps_waiting(_query: &Self::Query, _reply: &Self::Reply) -> bool {
        false
    }

    /// Decodes a command, passes it to `apply`, and encodes the answer.
    ///
    /// `apply` is not called for a command that is malformed or needs a later version. Its client gets an error, or retries.
    ///
    /// # Errors
    ///
    /// The error of `apply`.
    fn serve_command(
        context: &Context,
        command: &[u8],
        apply: impl FnOnce(Self::Command) -> DatabaseResult<Self::Answer>,
    ) -> DatabaseResult<Bytes> {
        let needs_later_version =
            encoding::split_command(command).is_some_and(|parts| parts.needed_version > context.version);
        let decoded_command = Self::decode_command(command);
        let result = if needs_later_version {
            let active_version = context.version;
            CommandResult::TooEarly(active_version)
        } else if let Some(command) = decoded_command {
            CommandResult::Answer(apply(command)?)
        } else {
            CommandResult::Malformed
        };
        Ok(result.encode())
    }

    /// Decodes a query, passes it to `run_query`, and encodes the reply.
    ///
    /// A malformed query gets an empty reply, which its client reports as an error.
    ///
    /// # Errors
    ///
    /// The error of `run_query`.
    fn serve_query(
        query: &[u8],
        run_query: impl FnOnce(&Self::Query) -> DatabaseResult<Self::Reply>,
    ) -> DatabaseResult<Bytes> {
        let Some(DecodedQuery { query, mode }) = encoding::decode_query(query, DEPTH_MAX) else {
            return Ok(Bytes::new());
        };
        let reply = run_query(&query)?;
        let result = match mode {
            // Clients before release 0.1.3 send no mode, and neither does `encode_query`.
            None => QueryResult::Plain(reply),
            // The watch has nothing to report yet.
            Some(QueryMode::Watch) if Self::keeps_waiting(&query, &reply) => QueryResult::Waits,
            Some(QueryMode::Now | QueryMode::Watch) => QueryResult::Reply(reply),
        };
        Ok(result.encode())
    }

    /// Decodes a command, for [`grows`](crate::state_machine::Database::grows) or an authorizer.
    #[must_use]
    fn decode_command(command: &[u8]) -> Option<Self::Command> {
        let payload = encoding::split_command(command)?.payload;
        encoding::decode_exactly(payload, DEPTH_MAX).ok()
    }

    /// Decodes a query, for an authorizer.
    #[must_use]
    fn decode_query(query: &[u8]) -> Option<Self::Query> {
        encoding::decode_query(query, DEPTH_MAX).map(|decoded| decoded.query)
    }

    /// Decodes a query if it belongs to a watch, for [`waits`](crate::state_machine::Database::waits).
    #[must_use]
    fn decode_watch(query: &[u8]) -> Option<Self::Query> {
        let DecodedQuery { query, mode } = encoding::decode_query(query, DEPTH_MAX)?;
        (mode == Some(QueryMode::Watch)).then_some(query)
    }

    /// Encodes a command as a client sends it, for a test or a simulation.
    ///
    /// # Panics
    ///
    /// Panics if bincode cannot encode the command.
    #[must_use]
    fn encode_command(command: &Self::Command) -> Bytes {
        encoding::encode_command::<OnDatabase<Self>>(command).expect("bincode can encode the command")
    }

    /// Encodes a query, for a test or a simulation. The database answers it with the encoding of `Some(reply)`.
    ///
    /// # Panics
    ///
    /// Panics if bincode cannot encode the query.
    #[must_use]
    fn encode_query(query: &Self::Query) -> Bytes {
        let no_mode = None;
        encoding::encode_query::<OnDatabase<Self>>(query, no_mode).expect("bincode can encode the query")
    }
}

/// A marker that makes a [`TypedClient`](crate::client::TypedClient) use the types of the [`DatabaseApi`] `A`.
pub struct OnDatabase<A>(PhantomData<A>);

impl<A: DatabaseApi> Messages for OnDatabase<A> {
    type Command = A::Command;
    type Answer = A::Answer;
    type Query = A::Query;
    type Reply = A::Reply;

    fn supported_rules() -> Rules {
        A::api_rules()
    }

    fn needed_version(command: &A::Command) -> u16 {
        A::needs_version(command)
    }

    fn depth_max() -> usize {
        DEPTH_MAX
    }
}
