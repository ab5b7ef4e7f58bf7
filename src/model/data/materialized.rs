//! The hidden keys of materialized views, in table `60` of the hidden keyspace.
//!
//! | rest of the key | value |
//! |---|---|
//! | `00`, the view's target prefix | its progress; readable by users who can read the target |
//! | `01`, a bucket number of 2 bytes, the target prefix | the exact aggregates of the groups in that bucket |

use super::key::Key;

/// Maximum number of views in a cluster.
pub const VIEWS_MAX: usize = 64;
/// Maximum number of rows of a view. Replacing all of them by others must fit in one transaction.
pub const VIEW_ROWS_MAX: usize = 40_000;
/// The number of buckets among which a view's groups are divided.
pub const BUCKETS: u16 = 1024;

const PROGRESS: [u8; 2] = [0x60, 0x00];
const BUCKET: [u8; 2] = [0x60, 0x01];

/// Returns the key of the progress row of the view with this target prefix.
pub fn progress_key(target: &str) -> Key {
    Key::FIRST_HIDDEN.sibling(&[&PROGRESS[..], target.as_bytes()].concat())
}

/// Returns the key of one bucket of the view with this target prefix.
pub fn bucket_key(target: &str, bucket: u16) -> Key {
    Key::FIRST_HIDDEN.sibling(&[&BUCKET[..], &bucket.to_be_bytes(), target.as_bytes()].concat())
}

/// If `stored` is the stored form of a progress key, returns the view's target prefix as a user key.
pub fn target_of_progress(stored: &[u8]) -> Option<Key> {
    let target = stored.strip_prefix(Key::FIRST_HIDDEN.as_bytes())?.strip_prefix(&PROGRESS)?;
    Some(Key::FIRST_USER.sibling(target))
}
