//! An undo stack for each setting, replayed from the history of changes.
//!
//! The history does not mark an undo. So a change counts as one if it restores the value from before the same user's
//! previous change. Repeated undos therefore go further back, instead of alternating between two values.

use std::collections::BTreeMap;

use crate::wire::SettingChange;

/// Returns the newest change by `user` that still determines a setting's value. `changes` are ordered oldest first.
pub fn last_undoable<'a>(changes: &'a [SettingChange], user: &str) -> Option<&'a SettingChange> {
    let mut stacks: BTreeMap<&str, Vec<&SettingChange>> = BTreeMap::new();
    for change in changes.iter().filter(|change| change.old != change.new) {
        let stack = stacks.entry(&change.name).or_default();
        if stack.pop_if(|last| last.user == change.user && last.old == change.new).is_none() {
            stack.push(change);
        }
    }
    let current = stacks.values().filter_map(|stack| stack.last().copied());
    current.filter(|change| change.user == user).max_by_key(|change| change.stamp)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn undos_go_back_and_never_revert_another_user() {
        let mut changes: Vec<SettingChange> = Vec::new();
        // Each change, followed by the change that ann can then undo.
        let steps = [
            ("ann", Some("1"), Some(0)),
            ("ann", Some("2"), Some(1)),
            ("ann", Some("2"), Some(1)),
            ("bob", Some("1"), None),
            ("bob", Some("2"), Some(1)),
            ("ann", Some("1"), Some(0)),
            ("ann", None, None),
        ];
        for (stamp, (user, new, offered)) in (0..).zip(steps) {
            let old = changes.last().and_then(|last| last.new.clone());
            changes.push(SettingChange {
                stamp,
                name: "a".into(),
                old,
                new: new.map(str::to_owned),
                user: user.into(),
            });
            assert_eq!(last_undoable(&changes, "ann").map(|change| change.stamp), offered, "{stamp}");
        }
    }
}
