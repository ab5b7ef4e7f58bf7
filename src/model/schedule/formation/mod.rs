//! The rules of automatic cluster formation, in which every node starts with the same list of founders and the
//! same secret.
//!
//! | question | module |
//! |---|---|
//! | Does a node without a cluster join one, found one, or wait? | [`decision`], with the messages in [`reason`] |
//! | When does a new cluster open, and when is a member with a lost disk removed? | [`lifecycle`] |
//! | Is a member allowed to serve clients and to admit nodes? | [`standing`] |
//! | Which secrets does the cluster accept? | [`secret`] |
//!
//! This module sends and stores nothing. `node::joining::formation` describes the protocol and lists its invariants.

pub mod reason;
pub mod decision;
pub mod lifecycle;
pub mod standing;
pub mod secret;

#[cfg(test)]
mod tests;
