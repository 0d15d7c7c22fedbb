//! Coverage marks: counters of events. A fault that never happens tests nothing.

use crate::cluster::observe::coverage::marks;

marks! {
    Committed "records committed",
    Acknowledged "records acknowledged",
    Ambiguous "writes with an unknown outcome",
    Refused "writes rejected",
    LeaderChanged "leader epochs",
    Cut "logs truncated",
    Restarted "logs reset",
    Admitted "replicas proposed to be in sync",
    DroppedFromIsr "replicas dropped from the ISR",
    Voided "proposals withdrawn",
    StaleAnswer "answers that came too late",
    Crashed "crashes",
    DiskLost "disks lost",
    Reassigned "reassignments",
    Cancelled "reassignments cancelled",
    ElectedEligible "elections of an eligible replica outside the ISR",
    ElectedUnclean "unclean elections",
    Leaderless "times without a leader",
    ViewsSkipped "metadata versions skipped",
    Trimmed "logs trimmed",
}
