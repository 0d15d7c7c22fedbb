//! The coverage marks of the disks.

use crate::cluster::observe::coverage::marks;

marks! {
    Filled "records filled a disk",
    SpaceFreed "a full disk had room again",
    Respread "a partition moved to another rack",
    Grown "a partition gained a replica",
    Shrunk "a partition lost a surplus replica",
    Canceled "the controller canceled a move",
    CreatedDuringRestart "a topic had a replica on an inactive node from the start",
    LeftShort "a partition stayed short, because no disk had room",
}
