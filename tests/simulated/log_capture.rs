//! Captures the log output of simulated nodes, so that tests can count messages.

use std::io::{self, Write};
use std::sync::{Arc, LazyLock};

use parking_lot::Mutex;
use tracing::Dispatch;
use tracing::subscriber::{DefaultGuard, NoSubscriber};

/// While only one subscriber exists, `tracing` asks the current thread's subscriber whether a new log statement is
/// enabled, and caches the answer for all threads. A parallel test would then disable statements that a capture needs.
static SECOND_SUBSCRIBER: LazyLock<Dispatch> = LazyLock::new(|| Dispatch::new(NoSubscriber::new()));

/// Captures log lines from its creation until it is dropped.
pub struct LogCapture {
    text: SharedBuffer,
    _guard: DefaultGuard,
}

#[derive(Clone, Default)]
struct SharedBuffer(Arc<Mutex<Vec<u8>>>);

impl Write for SharedBuffer {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.lock().extend_from_slice(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl LogCapture {
    /// Starts capturing the lines that pass `filter`, which has `RUST_LOG` syntax.
    pub fn start(filter: &str) -> LogCapture {
        LazyLock::force(&SECOND_SUBSCRIBER);
        let text = SharedBuffer::default();
        let writer = text.clone();
        let lines = tracing_subscriber::fmt().with_env_filter(filter).without_time().with_ansi(false);
        let lines = lines.with_writer(move || writer.clone()).finish();
        LogCapture { text, _guard: tracing::subscriber::set_default(lines) }
    }

    pub fn text(&self) -> String {
        String::from_utf8(self.text.0.lock().clone()).expect("logs are text")
    }

    /// Returns the number of lines that contain `what`.
    pub fn count(&self, what: &str) -> usize {
        self.text().lines().filter(|line| line.contains(what)).count()
    }
}
