//! The coverage marks of the nodes.

use crate::cluster::observe::coverage::marks;

marks! {
    Acknowledged "a command was acknowledged",
    Busy "a request was rejected as busy",
    Denied "a request was denied by the policy",
    Exported "a fragment of a backup was read",
    Transferred "a snapshot transfer was completed",
    Repaired "damaged records were repaired",
    Converged "the nodes converged after the faults",
}
