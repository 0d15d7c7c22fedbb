//! The coverage marks of the metadata and its controller.

use crate::cluster::observe::coverage::marks;

marks! {
    Accepted "a command was accepted",
    Rejected "a command was rejected",
    Unclean "a leader won an unclean election",
    SnapshotAccepted "a damaged snapshot was still consistent",
    SnapshotRejected "an inconsistent snapshot was rejected",
    Evacuated "a node was evacuated after the faults",
}
