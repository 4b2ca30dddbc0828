//! A cheaper timeout for futures that are usually ready at once. It creates a timer only if the future has to wait.

use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::task::Poll;
use std::time::Duration;

/// Returns `None` if `future` waits for longer than `time`. Unlike Tokio's `timeout`, it reads the clock and makes a
/// timer only if the future has to wait. Pass the future with `pin!`, so that it is not copied.
pub async fn lazy_timeout<F: Future>(time: Duration, mut future: Pin<&mut F>) -> Option<F::Output> {
    // The timer must fire even if the future uses up the task's budget in each poll.
    let mut timer = pin!(tokio::task::unconstrained(async { tokio::time::sleep(time).await }));
    poll_fn(|cx| match future.as_mut().poll(cx) {
        Poll::Ready(output) => Poll::Ready(Some(output)),
        Poll::Pending => timer.as_mut().poll(cx).map(|()| None),
    })
    .await
}
