//! What a state machine knows about a command or a query, besides its bytes.

use core::time::Duration;

use crate::application::access::Principal;
use crate::application::rules::FIRST_VERSION;
use crate::base::features::FEATURE_LEVEL_FIRST;
use crate::base::id::LogIndex;

/// The log index, time, caller, session and version with which a command is applied. They are the same on every node.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub struct Context {
    /// Index of the command in the Raft log.
    pub index: LogIndex,
    /// Cluster time, measured from the bootstrap of the cluster. It is monotonic, and pauses while there is no leader.
    pub time: Duration,
    /// Session in which the client sent the command, if any. A session's ID is the log index at which it was opened.
    pub session: Option<LogIndex>,
    /// Feature level of the cluster. All nodes support the features of this level.
    pub feature_level: u16,
    /// Active version of the state machine, whose semantics the command must follow. See [`Rules`](super::Rules).
    ///
    /// It is always 1 if the state machine has no name.
    pub version: u16,
    /// The authenticated sender of the command.
    ///
    /// It is `None` in callbacks without a command, such as `session_ended`, and until the cluster has reached feature
    /// level 5 ([`ACCESS_CONTROL`](crate::access::ACCESS_CONTROL)).
    pub caller: Option<Principal>,
}

impl Default for Context {
    fn default() -> Context {
        Context {
            index: LogIndex::default(),
            time: Duration::ZERO,
            session: None,
            // Below every real level, so no feature is enabled.
            feature_level: 0,
            version: FIRST_VERSION,
            caller: None,
        }
    }
}

impl Context {
    /// Creates the context of a command at `index`, with no session, time zero and version 1.
    #[must_use]
    pub fn new(index: LogIndex, feature_level: u16) -> Context {
        Context { index, feature_level, ..Context::default() }
    }

    /// Creates a context at the lowest feature level, for a caller such as `StateMachine::apply` that has only an index.
    pub(in crate::application) fn from_index(index: LogIndex) -> Context {
        Context::new(index, FEATURE_LEVEL_FIRST)
    }
}

/// The log index, time, version and caller with which a query is answered.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub struct QueryContext {
    /// Index up to which the node has applied the log.
    pub index: LogIndex,
    /// The node's estimate of the current cluster time. It is at least the time of the last applied command.
    ///
    /// The leader's estimate is exact, and that of a follower lags by up to three heartbeat intervals. Two queries may
    /// therefore see times in the wrong order. If all nodes must agree on a decision that depends on time, make it in
    /// [`StateMachine::deadline_reached`](super::StateMachine::deadline_reached).
    pub time: Duration,
    /// Active version of the state machine.
    pub version: u16,
    /// For a [long poll](super::StateMachine::waits_for), the index up to which no key that it waits for has changed.
    ///
    /// It is `None` if the query has not waited.
    pub seen: Option<LogIndex>,
    /// The authenticated sender of the query. It is `None` only in a context that no node has created, as in a test.
    pub caller: Option<Principal>,
}

impl Default for QueryContext {
    fn default() -> QueryContext {
        QueryContext {
            index: LogIndex::default(),
            time: Duration::ZERO,
            version: FIRST_VERSION,
            seen: None,
            caller: None,
        }
    }
}
