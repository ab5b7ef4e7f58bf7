//! Tests that need more than Rust and a C compiler, and are skipped on a machine that lacks it.
//!
//! Every skip is printed. If `NODENOMAD_ALLOWED_SKIPS` is set, as in `.ci/run`, a skip fails the test unless that
//! comma-separated list names the requirement.

use std::io::Write;

/// Reports that the running test, or a part of it, is skipped because `requirement` is not met.
pub fn skip(requirement: &str, reason: &str) {
    if let Ok(allowed) = std::env::var("NODENOMAD_ALLOWED_SKIPS") {
        assert!(
            allowed.split(',').any(|name| name == requirement),
            "{reason}, and NODENOMAD_ALLOWED_SKIPS does not list `{requirement}`"
        );
    }
    let thread = std::thread::current();
    let line = format!("skipped ({requirement}): {}: {reason}\n", thread.name().unwrap_or("a test"));
    // The test harness hides what a passing test prints with `eprintln!`.
    std::io::stderr().write_all(line.as_bytes()).unwrap();
}
