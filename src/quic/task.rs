//! Spawns tasks without their types. For each type of future, tokio instantiates about a hundred functions.
//!
//! A box costs one allocation, so a task that is spawned for each request keeps its type.

use core::pin::Pin;

use tokio::task::JoinHandle;

/// A boxed future, as returned by trait objects.
pub type BoxFuture<T> = Pin<Box<dyn Future<Output = T> + Send>>;

pub(crate) fn boxed<T>(task: impl Future<Output = T> + Send + 'static) -> BoxFuture<T> {
    Box::pin(task)
}

pub(crate) fn spawn(task: impl Future<Output = ()> + Send + 'static) -> JoinHandle<()> {
    tokio::spawn(boxed(task))
}
