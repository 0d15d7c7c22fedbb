//! The coverage marks of the clusters.

use crate::cluster::observe::coverage::marks;

marks! {
    Formed "a node founded a cluster",
    Joined "a node joined a cluster",
    Removed "a removed node halted",
    Superseded "a later generation stopped a node",
    Admitted "a token admitted a node",
    Served "a healed cluster committed a command",
    Yielded "a healed cluster yielded to an older one",
}
