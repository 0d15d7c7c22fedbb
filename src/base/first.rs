//! Waits for the first of a few futures.

use core::future::poll_fn;
use core::pin::Pin;
use core::task::Poll;

/// Waits until one of the futures is ready, removes it, and returns its output. Earlier ones come first.
pub(crate) async fn take_first_ready<F: Future + ?Sized>(futures: &mut Vec<Pin<Box<F>>>) -> F::Output {
    poll_fn(|context| {
        for index in 0..futures.len() {
            if let Poll::Ready(output) = futures[index].as_mut().poll(context) {
                drop(futures.remove(index));
                return Poll::Ready(output);
            }
        }
        Poll::Pending
    })
    .await
}
