//! Passes the outcome of each call of a program to the checkers, which decide whether it may fail.
//!
//! A *program* is a simulated client or operator. It is *restricted* if the access policy applies to it, and an operator
//! may then *suspend* its access for a while.

use core::fmt::Display;
use core::panic::Location;
use std::sync::atomic::Ordering;

use rivven_cluster::Client;
use rivven_cluster::access::DenialKind;
use rivven_cluster::client::{ClientError, ConsumeFailure, GroupFailure, PartitionError, ProduceFailure};
use rivven_cluster::node::{Caller, Rejection};
use rivven_cluster::partition::replicas::io::PartitionRequestError;
use rivven_cluster::quic::{AccessError, OnlineBackupError, TokenError};

use super::actor::{Actor, WorkloadEvent};
use crate::cluster::checkers::{CallReport, Needs};

/// An error of the library's client.
pub(super) trait CallError: Display {
    /// Returns whether the cluster has failed to serve the call. Otherwise the error is a valid answer, such as a conflict.
    fn is_outage(&self) -> bool;

    /// Returns whether the error means that the client has lost its access.
    fn access_loss(&self) -> AccessLoss {
        AccessLoss::NotIndicated
    }
}

/// Whether an error shows that its client has lost its access.
#[derive(Clone, Copy, Eq, PartialEq)]
pub(super) enum AccessLoss {
    NotIndicated,
    /// The access policy has denied the call.
    Certain,
    /// The outcome of the call is unknown, as it may be if the access has ended during the call.
    Possible,
}

impl AccessLoss {
    fn new(denial: Option<DenialKind>, is_outcome_unknown: bool) -> AccessLoss {
        if denial.is_some() {
            AccessLoss::Certain
        } else if is_outcome_unknown {
            AccessLoss::Possible
        } else {
            AccessLoss::NotIndicated
        }
    }
}

impl Actor {
    /// Lets the program crash: nothing that it still wants to send reaches a node.
    pub(super) fn crash(&self, client: &Client) {
        self.has_crashed.store(true, Ordering::Relaxed);
        // `tests/smoke/callers.rs` looks for this spelling of the call.
        Client::close(client);
    }

    /// Starts the program, perhaps after a crash, and returns its new client.
    pub(super) fn start_with_new_client(&self) -> Client {
        self.has_crashed.store(false, Ordering::Relaxed);
        self.open_client(Caller::Client)
    }

    /// Makes a call that any quorum must serve.
    #[track_caller]
    pub(super) fn call<T, E: CallError>(
        &self,
        request: impl Future<Output = Result<T, E>>,
    ) -> impl Future<Output = Result<T, E>> {
        self.call_needing(Needs::Quorum, request)
    }

    /// Makes a call that the cluster must serve if the part that it `needs` is healthy, such as one node or a topic.
    #[track_caller]
    pub(super) fn call_needing<T, E: CallError>(
        &self,
        needs: Needs,
        request: impl Future<Output = Result<T, E>>,
    ) -> impl Future<Output = Result<T, E>> {
        let location = Location::caller();
        async move {
            let began_ns = self.progress().now_ns;
            let result = request.await;
            let is_restricted = self.identity.is_some();
            // A restricted program has all the grants that it needs, so only a suspension explains a denial.
            let access_loss = match &result {
                Err(error) if is_restricted => error.access_loss(),
                Ok(_) | Err(_) => AccessLoss::NotIndicated,
            };
            let failure = match &result {
                Err(error) if error.is_outage() || access_loss == AccessLoss::Certain => {
                    Some(format!("the call at {location} has failed: {error}"))
                }
                Ok(_) | Err(_) => None,
            };
            let may_have_lost_access = access_loss != AccessLoss::NotIndicated;
            if !self.has_crashed.load(Ordering::Relaxed) {
                let report = CallReport {
                    began_ns,
                    node: self.embedding_node,
                    needs,
                    failure,
                    may_be_due_to_suspension: may_have_lost_access,
                };
                self.report(WorkloadEvent::CallEnded(report));
            }
            result
        }
    }

    /// Reports the outcome of an operation that [`Actor::call`] does not wrap. `failure` is `None` if it has succeeded.
    pub(super) fn report_call(&self, began_ns: u64, needs: Needs, failure: Option<String>) {
        // Only a restricted program can lose its access.
        let is_restricted = self.identity.is_some();
        let report = CallReport {
            began_ns,
            node: self.embedding_node,
            needs,
            failure,
            may_be_due_to_suspension: is_restricted,
        };
        self.report(WorkloadEvent::CallEnded(report));
    }

    /// Makes a call whose answer the program does not need. The checkers find its effect in the log.
    #[track_caller]
    pub(super) fn call_ignoring_result<T, E: CallError>(
        &self,
        request: impl Future<Output = Result<T, E>>,
    ) -> impl Future<Output = ()> {
        // An `async fn` could not track its caller.
        let reported_call = self.call(request);
        async {
            let _ = reported_call.await;
        }
    }
}

/// Returns whether an error message is that of a denial which programs provoke on purpose.
fn is_expected_denial(message: &str) -> bool {
    // Programs send requests that only a later version of the state machine can decode.
    let is_request_too_new = message.contains("cannot decode the request");
    // They also end sessions that were opened below feature level 5, and so have no owner. The access checker verifies those denials.
    let is_session_ownerless = message.contains("has no owner");
    is_request_too_new || is_session_ownerless
}

impl CallError for ClientError {
    fn access_loss(&self) -> AccessLoss {
        let denial = if is_expected_denial(&self.to_string()) { None } else { self.denial() };
        AccessLoss::new(denial, matches!(self, ClientError::Unknown(_)))
    }

    fn is_outage(&self) -> bool {
        use Rejection::{Busy, DiskFull, Halted, HandingOver, NotFormed, NotLeader, Unconfirmed};
        if let ClientError::Unknown(last_error) = self {
            // It is no outage if the cluster has refused the last attempt. The outcome is then unknown only because an
            // earlier attempt was lost.
            let was_last_attempt_refused =
                is_expected_denial(last_error) || last_error.ends_with(&Rejection::Forbidden.to_string());
            return !was_last_attempt_refused;
        }
        matches!(
            self,
            ClientError::Unavailable(_)
                | ClientError::Closed
                | ClientError::Rejected(
                    Busy | DiskFull | Halted | HandingOver | NotFormed | NotLeader { .. } | Unconfirmed
                )
        )
    }
}

impl CallError for PartitionError {
    fn access_loss(&self) -> AccessLoss {
        AccessLoss::new(self.denial(), matches!(self, PartitionError::Client(ClientError::Unknown(_))))
    }

    fn is_outage(&self) -> bool {
        matches!(self, PartitionError::Leaderless(_))
            || matches!(self, PartitionError::Client(error) if error.is_outage())
    }
}

impl CallError for PartitionRequestError {
    fn is_outage(&self) -> bool {
        !matches!(self, PartitionRequestError::OutOfRange { .. } | PartitionRequestError::PartitionUnknown(_))
    }
}

impl CallError for ProduceFailure {
    fn access_loss(&self) -> AccessLoss {
        AccessLoss::new(self.denial(), matches!(self, ProduceFailure::Unknown(_)))
    }

    #[expect(clippy::wildcard_enum_match_arm, reason = "the others are timeouts")]
    fn is_outage(&self) -> bool {
        match self {
            ProduceFailure::Partition(error) => error.is_outage(),
            ProduceFailure::Refused(error) => error.is_outage(),
            _ => true,
        }
    }
}

impl CallError for ConsumeFailure {
    fn access_loss(&self) -> AccessLoss {
        // A read has no effect whose outcome could be unknown.
        let is_outcome_unknown = false;
        AccessLoss::new(self.denial(), is_outcome_unknown)
    }

    #[expect(clippy::wildcard_enum_match_arm, reason = "the others describe the records")]
    fn is_outage(&self) -> bool {
        match self {
            ConsumeFailure::Partition(error) => error.is_outage(),
            ConsumeFailure::Refused(error) => error.is_outage(),
            // The read has timed out.
            ConsumeFailure::TooLate(_) => true,
            _ => false,
        }
    }
}

impl CallError for GroupFailure {
    fn access_loss(&self) -> AccessLoss {
        AccessLoss::new(self.denial(), matches!(self, GroupFailure::Client(ClientError::Unknown(_))))
    }

    #[expect(clippy::wildcard_enum_match_arm, reason = "the others are the member's own doing")]
    fn is_outage(&self) -> bool {
        match self {
            GroupFailure::Client(error) => error.is_outage(),
            GroupFailure::Topic(failure) | GroupFailure::Partition { failure, .. } => failure.is_outage(),
            _ => false,
        }
    }
}

impl CallError for OnlineBackupError {
    fn is_outage(&self) -> bool {
        if let OnlineBackupError::Client(error) = self { error.is_outage() } else { true }
    }
}

impl CallError for TokenError {
    fn is_outage(&self) -> bool {
        matches!(self, TokenError::Client(error) if error.is_outage())
    }
}

impl CallError for AccessError {
    fn is_outage(&self) -> bool {
        matches!(self, AccessError::Client(error) if error.is_outage())
    }
}
