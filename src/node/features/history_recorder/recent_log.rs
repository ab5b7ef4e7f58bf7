//! The last log lines of this process, which it keeps in memory for `nomad debug bundle`.

use std::collections::VecDeque;

use parking_lot::Mutex;

/// The number of lines that are kept.
pub const LINES_MAX: usize = 1000;
/// A longer line is truncated.
const LINE_MAX_BYTES: usize = 512;

static LINES: Mutex<VecDeque<String>> = Mutex::new(VecDeque::new());

/// Keeps a line. It must contain no key, value or credential, because every user with `monitor` can read it.
pub fn push(line: &str) {
    let mut lines = LINES.lock();
    if lines.len() == LINES_MAX {
        lines.pop_front();
    }
    lines.push_back(line[..line.floor_char_boundary(LINE_MAX_BYTES)].to_owned());
}

/// Returns the lines, oldest first.
pub fn lines() -> Vec<String> {
    LINES.lock().iter().cloned().collect()
}
