//! Features that follow or hold keys over time: watches, caches, leases, locks and registrations.

pub(super) mod watch;
pub(super) mod cache;
pub(super) mod lease;
pub(super) mod lock;
pub(super) mod registration;
