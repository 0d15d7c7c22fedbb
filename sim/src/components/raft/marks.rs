//! The coverage marks of the Raft group.

use crate::cluster::observe::coverage::marks;

marks! {
    Changed "a membership change was committed",
    Read "a read was confirmed",
    Installed "a snapshot was installed",
    Restored "a member continued from its image",
    RejectedMessage "an invalid message was rejected",
    RejectedState "a damaged durable state was rejected",
    Healed "the group committed after the faults",
    Elected "a bare quorum on uneven disks elected a leader",
}
