//! The bounded history of changes to cluster settings, which is one record of the cluster metadata.
//!
//! The history always keeps the last change of each setting. A reset deletes the setting's own record, so only the
//! history knows its timestamp, which a conditional change needs in order to notice a change and a reset in between.

use prost::Message;

use super::config;
use crate::clock::time::Timestamp;
use crate::wire::{SettingChange, SettingHistory};

/// Maximum number of changes in the history.
pub const CHANGES_MAX: usize = 256;

impl SettingHistory {
    /// Decodes the record that was written at `stamp`. A damaged record counts as empty, so that it cannot prevent
    /// changes of settings.
    pub fn from_stored(value: &[u8], stamp: Timestamp) -> SettingHistory {
        let mut history = SettingHistory::decode(value).unwrap_or_default();
        // The last change was encoded before the write got its timestamp.
        if let Some(last) = history.changes.last_mut() {
            last.stamp = stamp.0;
        }
        history
    }

    /// Appends a change. If the history is full, drops the oldest change that a later one has superseded.
    pub fn push(&mut self, change: SettingChange) {
        let changes = &mut self.changes;
        changes.push(change);
        if changes.len() > CHANGES_MAX {
            let is_superseded =
                |n: &usize| changes[n + 1..].iter().any(|later| later.name == changes[*n].name);
            changes.remove((0..changes.len()).find(is_superseded).unwrap_or(0));
        }
    }

    /// Returns the timestamp of a setting's last change, or 0 if the history has none.
    pub fn last_change(&self, name: &str) -> Timestamp {
        Timestamp(self.changes.iter().rfind(|change| change.name == name).map_or(0, |change| change.stamp))
    }
}

impl SettingChange {
    /// Returns the old and the new value with their units, such as `64MiB`. `None` means the default.
    pub fn shown_values(&self) -> (Option<String>, Option<String>) {
        let setting = config::setting(&self.name).ok();
        let show = |text: &String| {
            setting.zip(text.parse().ok()).map_or_else(|| text.clone(), |(it, number)| it.show(number))
        };
        (self.old.as_ref().map(show), self.new.as_ref().map(show))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metadata::config::TABLE;

    #[test]
    fn full_history_keeps_the_last_change_of_each_setting() {
        assert!(TABLE.len() < CHANGES_MAX);
        let mut history = SettingHistory::default();
        for stamp in 1..=600 {
            let name = if stamp <= 2 { "rare" } else { "frequent" };
            history.push(SettingChange { name: name.to_owned(), ..SettingChange::default() });
            history = SettingHistory::from_stored(&history.encode_to_vec(), Timestamp(stamp));
        }
        let stamps: Vec<u64> = history.changes.iter().map(|change| change.stamp).collect();
        assert_eq!(stamps, [2].into_iter().chain(346..=600).collect::<Vec<u64>>());
        let last = ["rare", "frequent", "never"].map(|name| history.last_change(name).0);
        assert_eq!(last, [2, 600, 0]);
    }
}
