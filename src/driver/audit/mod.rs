//! The audit log: one event for each privileged request and each refusal, under the `tracing` target [`AUDIT_TARGET`].
//!
//! Each caller has its own rate limits, one for refusals and one for other requests. So a flood of refusals suppresses
//! neither the events of other callers, nor the allowed requests of the same caller. A limit counts events in a fixed
//! [`Window`] of time.

mod topics;

use core::fmt::{self, Write as _};
use core::net::SocketAddr;
use core::time::Duration;
use std::borrow::Cow;
use std::sync::{Arc, Mutex};

use tokio::time::Instant;

use self::topics::TopicNames;
use crate::application::access::{PolicyError, Principal, Sender};
use crate::base::id::NodeId;
use crate::base::primitives::lock;
use crate::base::sorted_map::SortedMap;
use crate::cluster_state::enrollment::{
    Change, EnrollmentRequest, EnrollmentResponse, displayable_id, token_id,
};
use crate::cluster_state::session::{Proposal, Release, Termination};
use crate::node::backup::data::ExportRequest;
use crate::node::protocol::request::{AccessQuery, Direction, NodeRequest, RemoteRequest};
use crate::node::{Caller, Rank, Rejection, Reply, Request};
use crate::partition::metadata::{Command, FactorChange};

/// The `tracing` target of the audit log.
///
/// See `docs/operate/access.md#audit-log`. Each event has these fields:
///
/// | Field | Content |
/// |---|---|
/// | level and message | `INFO allowed` or `WARN refused` |
/// | `caller`, `certificate` | the name, or `unknown` for a peer that has proved none, and the ID of the certificate |
/// | `address` | the address of the peer; absent for the node's own process |
/// | `request`, `result` | what was requested and how it ended, with the names of topics, and with control characters escaped; never a value or the secret of a token |
/// | `suppressed` | the number of this caller's events that were left out before this one |
pub const AUDIT_TARGET: &str = "rivven_cluster::audit";
/// Time after which a rate limit is reset.
const WINDOW_DURATION: Duration = Duration::from_secs(10);
/// Maximum number of windows. Further callers share one window for each kind of event.
const WINDOWS_MAX: usize = 4096;
/// Maximum length of a request or a result in the log, in bytes. It suffices for all grants of one client.
const TEXT_BYTES_MAX: usize = 16 * 1024;
/// Maximum length of a request that is logged in its `Debug` format, in bytes. It may list thousands of partitions.
const DEBUG_TEXT_BYTES_MAX: usize = 256;

// The descriptions of the requests that carry the application's data.
const COMMAND_DESCRIPTION: &str = "command";
const QUERY_DESCRIPTION: &str = "query";
const RECORDS_DESCRIPTION: &str = "records";

/// The kinds of events, each with its own rate limit.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
enum EventKind {
    Privileged,
    Refusal,
    /// A message of a peer that was dropped. Its limit is low, because a node repeats its messages many times per second.
    DroppedMessage,
}

impl EventKind {
    /// Returns the number of events that one caller may cause in a window.
    fn events_per_window_max(self) -> u32 {
        match self {
            EventKind::Privileged => 1000,
            EventKind::Refusal => 100,
            EventKind::DroppedMessage => 1,
        }
    }
}

/// The rate limit of one caller for one kind of event.
#[derive(Debug)]
struct Window {
    ends_at: Instant,
    /// Events that were written to the log in this window.
    written_count: u32,
    /// Events that were left out since the last one that was written.
    suppressed_count: u64,
}

/// The rate limits of one node.
#[derive(Debug, Default)]
pub(crate) struct AuditLog {
    windows: Mutex<SortedMap<WindowKey, Window>>,
}

#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
struct WindowKey {
    /// `None` for the peers without a name, and for the callers beyond [`WINDOWS_MAX`].
    caller: Option<Principal>,
    kind: EventKind,
}

impl AuditLog {
    /// Counts an event against its rate limit. Returns `None` if it is suppressed, or else the number of events that were
    /// suppressed before it.
    fn admit_event(&self, caller: Option<Principal>, kind: EventKind) -> Option<u64> {
        let now = Instant::now();
        let mut windows = lock(&self.windows);
        let mut key = WindowKey { caller, kind };
        if windows.len() >= WINDOWS_MAX && !windows.contains_key(&key) {
            windows.retain(|_, window| now < window.ends_at);
            if windows.len() >= WINDOWS_MAX {
                key.caller = None;
            }
        }
        let ended_window = Window { ends_at: now, written_count: 0, suppressed_count: 0 };
        let window = windows.entry(key).or_insert(ended_window);
        if window.ends_at <= now {
            window.ends_at = now + WINDOW_DURATION;
            window.written_count = 0;
        }
        if window.written_count >= kind.events_per_window_max() {
            window.suppressed_count += 1;
            return None;
        }
        window.written_count += 1;
        Some(core::mem::take(&mut window.suppressed_count))
    }

    /// Logs the request of a peer without a certificate. `result` is its outcome, or the reason for its refusal.
    #[cfg(feature = "quic-base")]
    pub(crate) fn log_unauthenticated(&self, address: SocketAddr, request: &str, result: Result<&str, &str>) {
        let kind = if result.is_ok() { EventKind::Privileged } else { EventKind::Refusal };
        // The peer has no name, so it shares the rate limit of all such peers.
        if let Some(suppressed_count) = self.admit_event(None, kind) {
            let unknown_sender = None;
            write_event(unknown_sender, Some(address), request, result, suppressed_count);
        }
    }

    /// Logs that the node has dropped a message, because it does not accept its sender as a member.
    pub(super) fn log_dropped_message(&self, from: NodeId) {
        let sender = Sender::from(Caller::Node(from));
        if let Some(suppressed_count) = self.admit_event(Some(sender.principal), EventKind::DroppedMessage) {
            let reason = "it is removed, revoked, or not known to be a member";
            let unknown_address = None;
            write_event(Some(&sender), unknown_address, "send a message", Err(reason), suppressed_count);
        }
    }
}

/// Writes an event to the log, regardless of the rate limits. `result` is the outcome, or the reason for a refusal.
///
/// `sender` is `None` for an unauthenticated peer. `suppressed_count` is the number of events that were left out before
/// this one.
pub(crate) fn write_event(
    sender: Option<&Sender>,
    address: Option<SocketAddr>,
    request: &str,
    result: Result<&str, &str>,
    suppressed_count: u64,
) {
    let caller = sender.map_or_else(|| "unknown".to_owned(), |sender| sender.principal.to_string());
    let certificate = sender.and_then(|sender| sender.certificate).map(tracing::field::display);
    let address = address.map(tracing::field::display);
    // `tracing` omits a field that is `None`.
    let suppressed = (suppressed_count > 0).then_some(suppressed_count);
    let request = truncate_and_escape(TEXT_BYTES_MAX, request);
    match result {
        Ok(outcome) => {
            let result = truncate_and_escape(TEXT_BYTES_MAX, outcome);
            tracing::info!(target: AUDIT_TARGET, caller, certificate, address, request, result, suppressed, "allowed");
        }
        Err(reason) => {
            let result = truncate_and_escape(TEXT_BYTES_MAX, reason);
            tracing::warn!(target: AUDIT_TARGET, caller, certificate, address, request, result, suppressed, "refused");
        }
    }
}

/// Formats a value up to a length, and escapes control characters, so that every subscriber writes one line.
fn truncate_and_escape(bytes_max: usize, value: impl fmt::Display) -> String {
    struct TruncatingWriter {
        output: String,
        bytes_max: usize,
    }

    impl fmt::Write for TruncatingWriter {
        fn write_str(&mut self, text: &str) -> fmt::Result {
            for character in text.chars() {
                if self.output.len() >= self.bytes_max {
                    return Err(fmt::Error);
                }
                if character.is_control() {
                    write!(self.output, "{}", character.escape_debug())?;
                } else {
                    self.output.push(character);
                }
            }
            Ok(())
        }
    }

    let mut writer = TruncatingWriter { output: String::new(), bytes_max };
    let is_truncated = write!(writer, "{value}").is_err();
    if is_truncated {
        writer.output.push('…');
    }
    writer.output
}

/// A caller that sends requests, with the log in which they are audited.
#[derive(Debug)]
pub(crate) struct RequestSource {
    pub(super) audit_log: Arc<AuditLog>,
    pub(crate) sender: Sender,
    /// `None` for a caller in the node's own process.
    pub(super) address: Option<SocketAddr>,
}

impl RequestSource {
    /// Begins the audit of a request. Call it before the request is moved to the node.
    pub(crate) fn begin_audit(self: &Arc<RequestSource>, request: &Request) -> AuditedRequest {
        let Description { text, logged_results } = describe(request);
        AuditedRequest { source: Arc::clone(self), description: text, logged_results, topic_names: None }
    }

    /// Logs that a connection was closed because its certificate is not trusted.
    #[cfg(feature = "quic-base")]
    pub(crate) fn log_untrusted_disconnect(self: Arc<RequestSource>, reason: &str) {
        let connection_attempt = AuditedRequest {
            source: self,
            description: "connect".into(),
            logged_results: LoggedResults::RefusalsOnly,
            topic_names: None,
        };
        connection_attempt.write_if_admitted(EventKind::Refusal, Err(reason));
    }
}

/// A request in progress. A privileged one that is dropped without a reply is logged with an unknown result.
pub(crate) struct AuditedRequest {
    source: Arc<RequestSource>,
    /// The text for the field `request` of the event.
    description: Cow<'static, str>,
    logged_results: LoggedResults,
    /// The names of the topics that the request refers to by ID, if they are looked up.
    topic_names: Option<TopicNames>,
}

/// Which results of a request are logged. The payload of a [`Reply::Answer`] is opaque, so this also names its type.
#[derive(Clone, Copy, Eq, PartialEq)]
enum LoggedResults {
    RefusalsOnly,
    All,
    /// All results. An answer is an [`EnrollmentResponse`].
    AllWithEnrollmentResponse,
    /// All results. An answer is a [`PolicyError`].
    AllWithPolicyError,
}

impl AuditedRequest {
    /// Returns whether the request is logged even if it is allowed.
    fn is_privileged(&self) -> bool {
        self.logged_results != LoggedResults::RefusalsOnly
    }

    /// Prepares a lookup of the topic names that the log shows for `request`, or returns `None` if it needs none.
    ///
    /// The caller sends the returned request first, and passes its reply to the returned [`TopicNames`].
    pub(super) fn prepare_topic_lookup(&mut self, request: &Request) -> Option<(Request, TopicNames)> {
        if !self.is_privileged() {
            return None;
        }
        let lookup_request = TopicNames::lookup_request(&RemoteRequest::from(request.clone()))?;
        let topic_names = TopicNames::default();
        self.topic_names = Some(topic_names.clone());
        Some((lookup_request, topic_names))
    }

    /// Logs the reply, if it is a refusal or the result of a privileged request.
    pub(crate) fn log_reply(mut self, reply: &Reply) {
        // The replacement keeps `drop` from also logging an unknown result.
        let logged_results = core::mem::replace(&mut self.logged_results, LoggedResults::RefusalsOnly);
        if let Some(reason) = refusal_reason(reply) {
            metrics::counter!("rivven_requests_denied_total").increment(1);
            self.write_if_admitted(EventKind::Refusal, Err(&reason));
        } else if logged_results != LoggedResults::RefusalsOnly
            && let Some(result) = describe_result(logged_results, reply)
        {
            self.write_if_admitted(EventKind::Privileged, Ok(&result));
        }
    }

    /// Writes an event for this request, unless the caller's rate limit suppresses it.
    fn write_if_admitted(&self, kind: EventKind, result: Result<&str, &str>) {
        let RequestSource { audit_log: audit, sender, address } = &*self.source;
        if let Some(suppressed_count) = audit.admit_event(Some(sender.principal), kind) {
            let mut description = self.description.to_string();
            if let Some(topic_names) = &self.topic_names {
                topic_names.append_to(&mut description);
            }
            write_event(Some(sender), *address, &description, result, suppressed_count);
        }
    }
}

impl Drop for AuditedRequest {
    fn drop(&mut self) {
        if self.is_privileged() {
            self.write_if_admitted(EventKind::Privileged, Ok("unknown"));
        }
    }
}

fn refusal_reason(reply: &Reply) -> Option<String> {
    if let Reply::Rejected(Rejection::Denied(reason)) = reply {
        return Some(reason.clone());
    }
    if let Reply::Rejected(Rejection::Forbidden) = reply {
        return Some("its role does not allow the request".to_owned());
    }
    // The reply to a batch of requests to partitions can deny some of them.
    reply.exchange_denial_reason()
}

/// Describes the result of a privileged request, or returns `None` if the reply only asks for a retry.
#[expect(clippy::wildcard_enum_match_arm, reason = "every other reply carries what was asked for")]
fn describe_result(logged_results: LoggedResults, reply: &Reply) -> Option<String> {
    let describe_failure = |reason: &dyn fmt::Display| format!("failed: {reason}");
    Some(match reply {
        Reply::Rejected(
            Rejection::NotLeader { .. } | Rejection::NotFormed | Rejection::Busy | Rejection::HandingOver,
        ) => {
            return None;
        }
        Reply::Rejected(rejection) => describe_failure(rejection),
        Reply::Unknown => "unknown".to_owned(),
        // `Ordered` is the reply to a committed metadata command, which can still fail when it is applied.
        Reply::Ordered { answer, .. } if let Err(error) = &**answer => describe_failure(error),
        Reply::Done { at, .. } | Reply::Ordered { at, .. } => format!("done at index {}", at.index),
        Reply::Answer { .. } if logged_results == LoggedResults::AllWithPolicyError => {
            describe_failure(&reply.decode_node_reply::<PolicyError>()?)
        }
        Reply::Answer { .. } if logged_results == LoggedResults::AllWithEnrollmentResponse => {
            match reply.decode_node_reply()? {
                EnrollmentResponse::NeedsProof => return None,
                EnrollmentResponse::Pending => "pending".to_owned(),
                EnrollmentResponse::Refused(refusal) => describe_failure(&refusal),
                EnrollmentResponse::Admitted(node, ..) => format!("admitted as node {node}"),
                _ => "done".to_owned(),
            }
        }
        _ => "done".to_owned(),
    })
}

/// What the audit log says about a request. It has none of the request's data.
struct Description {
    text: Cow<'static, str>,
    logged_results: LoggedResults,
}

impl Description {
    /// Describes a request that is logged only if it is refused.
    fn ordinary(text: &'static str) -> Description {
        Description { text: text.into(), logged_results: LoggedResults::RefusalsOnly }
    }

    fn privileged(text: impl Into<Cow<'static, str>>) -> Description {
        Description { text: text.into(), logged_results: LoggedResults::All }
    }
}

fn describe(request: &Request) -> Description {
    // Requests with data are frequent and large, so they are neither cloned nor decoded. `Once` is a command in a session,
    // and `Ask` is a produce or a fetch. `Direction::Write` marks a batch of produces, in which the node refuses deletions.
    if matches!(request, Request::Propose(Proposal::Command(_) | Proposal::Once { .. })) {
        Description::ordinary(COMMAND_DESCRIPTION)
    } else if matches!(request, Request::Query { .. }) {
        Description::ordinary(QUERY_DESCRIPTION)
    } else if matches!(request, Request::Ask { .. }) || request.direction() == Some(Direction::Write) {
        Description::ordinary(RECORDS_DESCRIPTION)
    } else {
        describe_decoded(RemoteRequest::from(request.clone()))
    }
}

fn describe_decoded(request: RemoteRequest) -> Description {
    match request {
        RemoteRequest::Propose(proposal) => describe_proposal(&proposal),
        RemoteRequest::Query(_) | RemoteRequest::QueryStale(_) | RemoteRequest::Unknown => {
            Description::ordinary(QUERY_DESCRIPTION)
        }
        RemoteRequest::Partition { .. } => Description::ordinary(RECORDS_DESCRIPTION),
        // An exchange is a batch of requests to partitions. Only its deletions of records are privileged.
        RemoteRequest::Exchange(_, exchange) => {
            let deletions: Vec<String> = exchange
                .deletions()
                .map(|(partition, offset)| format!("partition {partition} before {offset}"))
                .collect();
            if deletions.is_empty() {
                Description::ordinary(RECORDS_DESCRIPTION)
            } else {
                Description::privileged(format!("trim {}", deletions.join(", ")))
            }
        }
        RemoteRequest::Node(request) => describe_node_request(request),
        RemoteRequest::Illegal => Description::ordinary("internal request"),
        RemoteRequest::Status | RemoteRequest::Members | RemoteRequest::Explain { .. } => {
            Description::ordinary("status")
        }
        RemoteRequest::Metadata | RemoteRequest::FollowMetadata { .. } => {
            Description::ordinary("read the metadata")
        }
        RemoteRequest::Entries { from, .. } => {
            Description::privileged(format!("read the log from index {from}"))
        }
        RemoteRequest::AddMember { node, address, .. } => {
            Description::privileged(format!("add node {node} at {address}"))
        }
        RemoteRequest::ChangeMembers(steps) => Description::privileged(truncate_and_escape(
            DEBUG_TEXT_BYTES_MAX,
            format_args!("change the members: {steps:?}"),
        )),
        RemoteRequest::TransferLeadership { to: Some(node) } => {
            Description::privileged(format!("transfer the leadership to node {node}"))
        }
        RemoteRequest::TransferLeadership { to: None } => Description::privileged("transfer the leadership"),
        RemoteRequest::WriteFlightRecording => Description::privileged("write a flight recording"),
    }
}

#[expect(clippy::wildcard_enum_match_arm, reason = "every other metadata command is privileged")]
fn describe_proposal(proposal: &Proposal) -> Description {
    match proposal {
        Proposal::Command(_) | Proposal::Once { .. } => Description::ordinary(COMMAND_DESCRIPTION),
        Proposal::Open { .. } => Description::ordinary("open a session"),
        Proposal::Metadata(command) => match &**command {
            Command::CreateTopic { spec, .. } => {
                Description::privileged(format!("create topic {:?}", spec.name))
            }
            // A raise that needs no operator is routine: each client that uses locks or watches proposes it once.
            Command::SetFeatureLevel { .. } if Rank::needed_for_proposal(proposal) == Rank::Client => {
                Description::ordinary("raise the feature level")
            }
            other => {
                Description::privileged(truncate_and_escape(DEBUG_TEXT_BYTES_MAX, format_args!("{other:?}")))
            }
        },
    }
}

fn describe_node_request(request: NodeRequest) -> Description {
    match request {
        NodeRequest::Health | NodeRequest::Lineage | NodeRequest::AwaitApplied(_) => {
            Description::ordinary("status")
        }
        NodeRequest::VirtualNodes => Description::ordinary("read the size of the ring"),
        NodeRequest::ListMoves => Description::ordinary("list the moves"),
        NodeRequest::SetReplicationFactor(FactorChange { topic, replicas, .. }) => {
            Description::privileged(format!("set the replication factor of topic {topic} to {replicas}"))
        }
        NodeRequest::Snapshot => Description::privileged("take a snapshot"),
        NodeRequest::SetScrubRate(rate) => {
            Description::privileged(format!("limit the scrub to {rate} bytes per second"))
        }
        NodeRequest::SetPriority(priority) => {
            Description::privileged(format!("set the priority to {priority}"))
        }
        NodeRequest::Export(_, ExportRequest::Begin { .. }) => Description::privileged("export the state"),
        NodeRequest::Export(..) => Description::ordinary("continue an export"),
        NodeRequest::Policy => Description::privileged("read the access policy"),
        NodeRequest::ChangePolicy(change) => Description {
            text: truncate_and_escape(TEXT_BYTES_MAX, change).into(),
            logged_results: LoggedResults::AllWithPolicyError,
        },
        NodeRequest::EndSessions(Termination { sessions, release }) => {
            let session_ids = sessions.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
            let immediately = if release == Release::UnsafeImmediate { " immediately" } else { "" };
            let text = format!("end{immediately} the sessions {session_ids}").into();
            Description { text, logged_results: LoggedResults::AllWithPolicyError }
        }
        // Only the first page of the list is logged. It begins at session 0.
        NodeRequest::Access(AccessQuery::Sessions(_, first_session)) if first_session.value() == 0 => {
            Description::privileged("list sessions")
        }
        NodeRequest::Access(_) => Description::ordinary("ask about access"),
        // Enrollment is how a node joins with a token. The process that signs certificates polls `Uncertified`. A `Preview` is
        // part of a join, which has its own event.
        NodeRequest::Enroll(EnrollmentRequest::Uncertified | EnrollmentRequest::Preview(_)) => {
            Description::ordinary("read the joins")
        }
        NodeRequest::Enroll(request) => Description {
            text: describe_enrollment(request).into(),
            logged_results: LoggedResults::AllWithEnrollmentResponse,
        },
    }
}

#[expect(clippy::wildcard_enum_match_arm, reason = "no caller may send the others")]
fn describe_enrollment(request: EnrollmentRequest) -> String {
    match request {
        EnrollmentRequest::Change(Change::Create { key, uses, lifetime, .. }) => {
            format!("create token {} for {uses} nodes and {} s", token_id(&key), lifetime.as_secs())
        }
        EnrollmentRequest::Change(Change::Revoke(id)) => format!("revoke token {}", displayable_id(&id)),
        EnrollmentRequest::Change(Change::Certify(node, _)) => {
            format!("store the certificate of node {node}")
        }
        EnrollmentRequest::Admit(joiner) | EnrollmentRequest::AdmitProved(joiner, _) => {
            format!("admit {} with token {}", joiner.address, token_id(&joiner.token))
        }
        EnrollmentRequest::Tokens => "list the tokens".to_owned(),
        _ => "internal request".to_owned(),
    }
}

#[cfg(test)]
mod tests;
