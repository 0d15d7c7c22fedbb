//! The settings of a node that [`Config`](crate::node::Config) has no field for.

use core::time::Duration;

use crate::formation::Founding;
use crate::node::Lineage;

/// Further settings for [`NodeMachine::start_with`](crate::node::NodeMachine::start_with). Begin with the default.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct StartOptions {
    /// What entitles the node to found a cluster.
    ///
    /// By default, an empty store does, so a first node without peers that has lost its disk founds a second cluster unless
    /// a member dials it in time. To rule that out, write the [founding record](crate::node::Durable::founding_record) once,
    /// when you set the cluster up, and always start with [`Founding::ByRecord`].
    pub founding: Founding,
    /// The only cluster that the node may join, if it is no member yet.
    pub lineage: Option<Lineage>,
    /// Preference for this node as the leader, until a [`Request::priority`](crate::node::Request::priority) changes it.
    pub priority: u8,
    /// Bytes per second that the scrub reads, in place of the default.
    pub scrub_rate: Option<u64>,
    /// Size of the hash ring that the clients of a new cluster use.
    pub(crate) virtual_nodes: Option<u32>,
    /// Election timeout after the bootstrap, which a test cluster shortens.
    pub(crate) first_election_timeout: Option<Duration>,
}
