//! Runs at most one request, which a different request cancels.

use std::future::pending;

use futures_util::future::{FutureExt, LocalBoxFuture};

/// A request in progress.
pub struct Slot<R, T>(Option<(R, LocalBoxFuture<'static, T>)>);

impl<R: Clone + PartialEq, T> Slot<R, T> {
    pub fn empty() -> Slot<R, T> {
        Slot(None)
    }

    /// Starts `wanted` unless it is in progress, and cancels any other request.
    pub fn sync<F: Future<Output = T> + 'static>(&mut self, wanted: Option<&R>, start: impl FnOnce(R) -> F) {
        if self.0.as_ref().map(|(request, _)| request) != wanted {
            self.0 = wanted.map(|request| (request.clone(), start(request.clone()).boxed_local()));
        }
    }

    /// Waits forever if no request is in progress. This method is cancel-safe.
    pub async fn response(&mut self) -> T {
        let Some((_, response)) = &mut self.0 else { return pending().await };
        let update = response.await;
        self.0 = None;
        update
    }
}
