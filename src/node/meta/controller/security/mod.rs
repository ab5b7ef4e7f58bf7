//! Users, roles, credentials, the owners of background work, and the certificate authority.

pub mod owners;
pub mod access;
pub mod credentials;
pub mod logins;
pub mod rotation;
