//! The coverage marks of the drills.

use crate::cluster::observe::coverage::marks;

marks! {
    RetiredHost "a test system ran on a retired host",
    DrillJoined "a node joined a test system",
    Independent "an independent test system ran",
    CopyOutlivedMember "a member stopped beside its recovered copy",
    Displaced "a test system took a member's place, and halted production",
    ResumedProduction "resumed nodes served again",
    LostNodesHalted "the nodes that a recovery had left behind halted",
    ResumedBesideProduction "lost nodes were resumed beside production",
}
