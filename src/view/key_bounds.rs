//! Decides which bounds of key ranges a monitor displays.
//!
//! Every client receives the bounds of all shards, because it routes requests by them. A bound is often the name of a
//! stored key, so a monitor displays only those that its user is allowed to read.

use nodenomad_model::data::key::Key;
use nodenomad_model::wire::Span;

/// The text that replaces a bound.
pub const HIDDEN: &str = "(hidden)";

/// Whether a user who can read the ranges in `readable` sees `bound`, which is an internal key.
pub fn is_visible(readable: &[Span], bound: &[u8]) -> bool {
    let reveals = |span: &Span| {
        let is_everything =
            span.start == Key::FIRST_USER.to_bytes() && span.end == Key::FIRST_HIDDEN.to_bytes();
        is_everything || span.start.starts_with(bound) || (span.start[..] <= *bound && *bound < span.end[..])
    };
    bound <= Key::FIRST_USER.as_bytes() || readable.iter().any(reveals)
}
