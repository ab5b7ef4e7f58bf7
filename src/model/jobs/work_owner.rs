//! Owners of background work: views, the backup schedule and the backup log.
//!
//! The cluster does this work with its own privileges, but for a user who can read the result. The work therefore runs
//! only while that user exists and has the permissions that it needs. Work without an owner always runs.

use crate::jobs::bulk::check_permissions;
use crate::metadata::access::{Directory, Rule};
use crate::version::ClusterVersion;
use crate::wire::WorkOwner;

/// The cluster version from which work has an owner.
pub const WORK_OWNERS_SINCE: ClusterVersion = ClusterVersion(6);

impl WorkOwner {
    /// The owner of work that `user` sets up now. An empty name stands for a member.
    pub fn of(access: &Directory, version: ClusterVersion, user: &str) -> Option<WorkOwner> {
        let created_at_ms = access.user(user).map(|user| user.record.created_at_ms);
        // Without enforcement, a certificate needs no user. With it, the user has just been removed.
        let is_owner = user.is_empty() || created_at_ms.is_some() || access.is_enforced();
        (is_owner && version >= WORK_OWNERS_SINCE)
            .then(|| WorkOwner { user: user.to_owned(), created_at_ms: created_at_ms.unwrap_or(0) })
    }

    /// Why this owner cannot run work with these `needs` while permissions are enforced.
    pub fn obstacle(&self, access: &Directory, needs: &[Rule]) -> Option<String> {
        let name = Some(&self.user).filter(|name| !name.is_empty())?;
        let Some(user) = access.user(name).filter(|user| user.record.created_at_ms == self.created_at_ms)
        else {
            return Some(format!("its owner {name} was removed"));
        };
        let is_missing = |need: &&Rule| check_permissions(std::slice::from_ref(*need), &user.rights).is_err();
        needs.iter().find(is_missing).map(|need| format!("its owner {name} lacks the permission `{need}`"))
    }
}
