//! Features that follow or hold keys over time: watches, feeds, caches, leases, locks and registrations.

pub(super) mod watch;
pub(super) mod feed;
pub(super) mod cache;
pub(super) mod lease;
pub(super) mod lock;
pub(super) mod registration;
