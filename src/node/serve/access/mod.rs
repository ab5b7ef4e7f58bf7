//! Authentication, authorization and auditing of requests.

pub(super) mod permissions;
pub(super) mod auditing;
pub(super) mod gateway_auth;
pub(super) mod refused_connections;
pub(super) mod certificates;
pub(super) mod login;
