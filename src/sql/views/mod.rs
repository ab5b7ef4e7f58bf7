//! # Materialized views, maintained incrementally from the change feed
//!
//! A view is a stored query with `count`, `sum` and `avg`. Its result is kept as ordinary JSON rows under a *target*
//! prefix that nothing else can write. A hidden *progress row* holds a timestamp P, and **the rows always equal the
//! query at P**.
//!
//! The meta leader maintains each view in steps:
//!
//! 1. The change feed names the keys that changed or expired between P and a later timestamp T.
//! 2. The shards run the view's query over only those keys, once at P and once at T.
//! 3. One transaction adds the difference to the groups and sets P to T. It commits only if the progress row is
//!    unchanged.
//!
//! A step depends only on P and T, so it is applied exactly once even if a maintainer crashes, loses a response, or
//! runs beside another one. If the history no longer reaches P, the whole query runs again, and one transaction
//! replaces the rows.
//!
//! The visible rows hold rounded results. The exact sums and counts are in hidden *buckets*, which also record which
//! rows belong to the view. The maintainer never deletes a key that it did not write.
//!
//! ## Invariants and what guards each
//!
//! - A view equals its query at the timestamp that it reports, under crashes, splits, expiry and transactions: guarded
//!   by `cluster::views::a_view_equals_its_query_during_crashes_and_splits`.
//! - The same holds while its shards move and merge: guarded by
//!   `cluster::views::a_view_equals_its_query_while_its_shards_move`.
//! - Concurrent maintainers apply each change once: guarded by `cluster::views::two_maintainers_apply_each_change_once`.
//! - An idle view stays within the history, and a view that falls out of it is rebuilt: guarded by
//!   `cluster::views::a_view_is_rebuilt_only_if_its_history_is_gone`.
//! - Only the maintainer writes the target, and not after a drop: guarded by
//!   `cluster::views::only_the_view_writes_its_target`.

mod definition;
mod catalog;
mod groups;
mod maintainer;

pub use catalog::{View, ViewContents, ViewStatus};
pub use definition::ViewQuery;
#[doc(hidden)]
pub use maintainer::{Advanced, Maintainer};
