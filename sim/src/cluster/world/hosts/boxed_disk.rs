//! A type-erased [`Disk`], so that the generic production driver is compiled once for all worlds.

use core::pin::Pin;

use rivven_cluster::driver::{Completion, Disk, PendingInput, PendingUpkeep};
use rivven_cluster::id::ReadId;
use rivven_cluster::node::{BackgroundJob, WriteBatch};
use rivven_cluster::partition::log::Read;
use rivven_cluster::partition::upkeep::Upkeep;
use rivven_cluster::quic::Parts;
use rivven_cluster::raft::Snapshot;
use rivven_cluster::state_machine::Frozen;

/// A [`Disk`] that forwards each call to a boxed disk of any type.
pub(crate) struct BoxedDisk {
    inner: Box<dyn DynDisk>,
}

/// Boxes the disk among the parts of a node. `C` is the type of its clock.
pub(crate) fn with_boxed_disk<C>(parts: Parts<impl Disk + Send + 'static, C>) -> Parts<BoxedDisk, C> {
    let Parts { seams, gossip, storage, durable, clock } = parts;
    Parts { seams, gossip, storage: BoxedDisk { inner: Box::new(storage) }, durable, clock }
}

type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// Defines `DynDisk`, a dyn-compatible copy of [`Disk`] with the listed methods. Implements it for every [`Disk`], and
/// implements [`Disk`] for [`BoxedDisk`] through it.
macro_rules! forward {
    (
        $(fn $method:ident($($name:ident: $type:ty),*) $(-> $result:ty)?;)*
        $(async fn $async_method:ident() -> $output:ty;)*
    ) => {
        trait DynDisk: Send {
            $(fn $method(&mut self $(, $name: $type)*) $(-> $result)?;)*
            $(fn $async_method(&mut self) -> BoxFuture<'_, $output>;)*
        }

        impl<D: Disk + Send> DynDisk for D {
            $(fn $method(&mut self $(, $name: $type)*) $(-> $result)? { Disk::$method(self $(, $name)*) })*
            $(fn $async_method(&mut self) -> BoxFuture<'_, $output> { Box::pin(Disk::$async_method(self)) })*
        }

        // A method that is missing from the list would silently get its default implementation.
        #[deny(clippy::missing_trait_methods)]
        impl Disk for BoxedDisk {
            $(fn $method(&mut self $(, $name: $type)*) $(-> $result)? { self.inner.$method($($name),*) })*
            $(fn $async_method(&mut self) -> impl Future<Output = $output> + Send { self.inner.$async_method() })*
        }
    };
}

forward! {
    fn submit(batch: WriteBatch);
    fn submit_while_idle(batch: WriteBatch);
    fn read(id: ReadId, read: Read);
    fn save(snapshot: Snapshot);
    fn build(job: Frozen);
    fn run(job: BackgroundJob) -> PendingInput;
    fn upkeep(task: Upkeep) -> PendingUpkeep;
    fn regains_room() -> bool;
    fn verify_at_next_start();
    async fn completed() -> Completion;
    async fn close() -> ();
}
