//! The coverage marks of the replicated state.

use crate::cluster::observe::coverage::marks;

marks! {
    Restored "a replica was restored from a snapshot",
    Retried "a retry got the stored answer",
    Watched "a watch returned changes",
    Compacted "a watch was too old",
    Admitted "a token admitted a node",
    EnrollmentFull "the tokens or admissions were at their limit",
    FlawFound "a snapshot failed its verification",
}
