//! Congestion control for a client: additive increase and multiplicative decrease of its concurrent requests.
//!
//! A refusal costs a node almost as much CPU time as a small request. If a client replaced each refused request with a
//! new one, the refusals would take the processor from the admitted requests, and thus cause more refusals.

use super::CONCURRENCY_MIN;

/// The smallest window. It is large enough that a slow shard still commits many writes together.
pub const SEND_WINDOW_MIN: usize = 64;
/// The window grows by one request after this many responses.
const RESPONSES_PER_INCREASE: usize = 16;

/// How many requests of one kind a caller sends at a time, after the node has refused one as overloaded.
#[derive(Clone, Copy, Debug)]
pub struct SendWindow {
    /// The limit, multiplied by `RESPONSES_PER_INCREASE`.
    scaled: usize,
}

impl Default for SendWindow {
    /// The window after the first refusal. It keeps the shard busy, with as many requests waiting as running.
    fn default() -> SendWindow {
        SendWindow { scaled: 2 * CONCURRENCY_MIN * RESPONSES_PER_INCREASE }
    }
}

impl SendWindow {
    /// The window after a timeout.
    pub const MIN: SendWindow = SendWindow { scaled: SEND_WINDOW_MIN * RESPONSES_PER_INCREASE };

    /// How many requests can be in progress.
    pub fn limit(&self) -> usize {
        self.scaled / RESPONSES_PER_INCREASE
    }

    /// Records a request that the node has served.
    pub fn grow(&mut self) {
        self.scaled += 1;
    }

    /// Records a refusal.
    pub fn shrink(&mut self) {
        self.scaled = (self.scaled - self.scaled / 4).max(SendWindow::MIN.scaled);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn window_shrinks_to_its_minimum_and_grows_slowly() {
        let mut window = SendWindow::default();
        window.shrink();
        assert_eq!(window.limit(), 384);
        (0..10).for_each(|_| window.shrink());
        assert_eq!(window.limit(), SEND_WINDOW_MIN);
        (0..10 * RESPONSES_PER_INCREASE).for_each(|_| window.grow());
        assert_eq!(window.limit(), SEND_WINDOW_MIN + 10);
    }
}
