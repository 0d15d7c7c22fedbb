//! The interface between a driver and the network.

use crate::application::access::Policy;
use crate::base::id::PeerName;
use crate::node::{Message, Peer};
use crate::swim;

/// The outbound half of a node's network: sends messages to peers on a best-effort basis.
///
/// # Contract
///
/// - **Never block.** The driver calls these methods on the node's task. Give each connection a bounded queue, and drop
///   messages when it is full.
/// - **Delivery is not guaranteed.** Messages may be lost, duplicated or reordered, but must not be corrupted.
/// - **Deliver inbound traffic through the [`Handle`](super::Handle).** Pass peer messages to
///   [`Handle::input`](super::Handle::input) as [`Input::Message`](crate::node::Input::Message), and client requests to
///   [`Handle::submit`](super::Handle::submit).
/// - **Authenticate senders.** The node trusts the node ID of each message and the caller of each request. If a
///   client has a certificate, pass the name in it to [`Handle::submit_as`](super::Handle::submit_as).
/// - **Dial the configured [`peers`](crate::node::Config::peers) at startup.** The node calls [`dial`](Transport::dial)
///   only for other addresses.
pub trait Transport {
    /// Queues a message for a peer.
    ///
    /// # Errors
    ///
    /// [`Dropped`] if the message will certainly not arrive. The driver then passes [`Input::Unreachable`](crate::node::Input::Unreachable) to the node,
    /// unless the message is partition replication or is addressed by [`Peer::Address`].
    fn send(&mut self, to: &Peer, message: Message) -> Result<(), Dropped>;

    /// Maintains a connection to a peer's address, and passes [`Input::Link`](crate::node::Input::Link) to the node whenever it comes up or goes
    /// down.
    ///
    /// The transport must reconnect after failures until [`hang_up`](Transport::hang_up) is called.
    fn dial(&mut self, name: PeerName);

    /// Closes the connection to a peer's address, and stops reconnecting.
    fn hang_up(&mut self, name: &PeerName);

    /// Performs an output of SWIM, such as sending a datagram, and passes any result to the node as [`Input::Gossip`](crate::node::Input::Gossip).
    ///
    /// This is called only if the node has gossip enabled.
    fn gossip(&mut self, output: swim::Output);

    /// Receives the access policy at the start, and whenever it changes.
    ///
    /// The node rejects requests from a revoked certificate, but does not see the certificates of the peers that send it
    /// messages. So the transport must close the connections that fail [`Policy::check_revocations`]. The default
    /// implementation does nothing.
    fn set_policy(&mut self, _policy: &Policy) {}

    /// Receives the lineage of the cluster, which distinguishes it from clusters that were recovered or restored from it.
    ///
    /// See [`NodeOutput::Lineage`](crate::node::NodeOutput::Lineage). The default implementation does nothing.
    fn set_lineage(&mut self, _lineage: crate::node::Lineage) {}

    /// Waits until the transport has failed permanently, for example because its socket broke, and returns the reason.
    ///
    /// The driver then stops with [`DriverError::Disconnected`](super::DriverError::Disconnected). The future must be cancel safe. The default
    /// implementation never completes.
    fn failed(&mut self) -> impl Future<Output = String> + Send {
        core::future::pending()
    }

    /// Closes all connections and releases resources such as the port. The driver calls this once, when it stops.
    fn close(&mut self) -> impl Future<Output = ()> + Send {
        core::future::ready(())
    }
}

/// Error of [`Transport::send`]: the message was dropped, because there is no connection or its queue is full.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Dropped;
