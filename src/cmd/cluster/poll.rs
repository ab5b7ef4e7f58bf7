//! Waits for a state that nothing announces, by checking it repeatedly.

use std::time::Duration;

/// Repeats `check` after each `interval` until it returns a value. Returns `None` after `timeout`, even during a check.
pub async fn until<T, F: Future<Output = Option<T>>>(
    timeout: Duration,
    interval: Duration,
    check: impl Fn() -> F,
) -> Option<T> {
    let found = async {
        loop {
            match check().await {
                Some(found) => return found,
                None => tokio::time::sleep(interval).await,
            }
        }
    };
    tokio::time::timeout(timeout, found).await.ok()
}
