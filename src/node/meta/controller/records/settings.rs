//! Admin requests that read and change cluster settings. [`nodenomad_model::metadata::config`] defines the settings.
//!
//! A change and its entry in the history ([`nodenomad_model::metadata::setting_history`]) are one compare-and-set on both
//! records, which also makes the check of `expected_stamp` atomic.

use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::metadata::config::{self, ConfigError};
use nodenomad_model::metadata::system::SystemKey;
use nodenomad_model::wire::{SettingChange, SettingHistory};
use nodenomad_net::wire::{AdminReply, ConfigReply, ConfigSet, SettingState};
use prost::Message;

use crate::meta::controller::Controller;
use crate::meta::controller::admin::AdminError;
use crate::meta::metadata::MetadataBatch;

impl Controller {
    pub(crate) fn config_get(&self) -> Result<AdminReply, AdminError> {
        let (history, _) = self.setting_history()?;
        let settings = config::TABLE.iter().map(|setting| self.setting_state(setting.name, &history));
        Ok(config_reply(settings.collect::<Result<_, _>>()?, history.changes))
    }

    pub(crate) async fn config_set(
        &self,
        set: &ConfigSet,
        user: &str,
        dry_run: bool,
    ) -> Result<AdminReply, AdminError> {
        let invalid = |error: ConfigError| AdminError::Invalid(error.to_string());
        let setting = config::setting(&set.name).map_err(invalid)?;
        let value = (!set.reset).then(|| setting.parse(&set.value)).transpose().map_err(invalid)?;
        let value = value.map(|number| number.to_string());
        let (mut history, history_read_at) = self.setting_history()?;
        let before = self.setting_state(setting.name, &history)?;
        if let Some(expected) = set.expected_stamp.filter(|expected| *expected != before.stamp) {
            return Err(AdminError::Conflict(format!(
                "the setting {} has the timestamp {}, not {expected}",
                setting.name, before.stamp
            )));
        }
        if dry_run {
            return Ok(config_reply(vec![before], Vec::new()));
        }
        let key = SystemKey::Config(setting.name.to_owned());
        let read_at = before.value.is_some().then_some(Timestamp(before.stamp));
        let change = match (&value, read_at) {
            (None, None) => return Ok(config_reply(vec![before], Vec::new())),
            (None, Some(read_at)) => MetadataBatch::default().delete(&key, read_at),
            (Some(value), read_at) => MetadataBatch::default().put(&key, value.clone(), read_at),
        };
        let SettingState { name, value: old, .. } = before;
        let entry =
            SettingChange { stamp: 0, name: name.clone(), old, new: value.clone(), user: user.to_owned() };
        history.push(entry.clone());
        let change = change.put(&SystemKey::ConfigHistory, history.encode_to_vec(), history_read_at);
        let stamp = self.metadata.commit(change).await?.0;
        tracing::info!(setting = set.name, value = set.value, reset = set.reset, "setting changed");
        Ok(config_reply(vec![SettingState { name, value, stamp }], vec![SettingChange { stamp, ..entry }]))
    }

    /// Returns the history, and its record's timestamp for a compare-and-set.
    fn setting_history(&self) -> Result<(SettingHistory, Option<Timestamp>), AdminError> {
        let stored = self.metadata.read(&SystemKey::ConfigHistory)?;
        let history = stored.as_ref().map(|(value, stamp)| SettingHistory::from_stored(value, *stamp));
        Ok((history.unwrap_or_default(), stored.map(|(_, stamp)| stamp)))
    }

    fn setting_state(&self, name: &str, history: &SettingHistory) -> Result<SettingState, AdminError> {
        let (value, stamp) = self.metadata.read(&SystemKey::Config(name.to_owned()))?.unzip();
        Ok(SettingState {
            name: name.to_owned(),
            value: value.map(|value| String::from_utf8_lossy(&value).into_owned()),
            stamp: stamp.unwrap_or_else(|| history.last_change(name)).0,
        })
    }
}

fn config_reply(settings: Vec<SettingState>, changes: Vec<SettingChange>) -> AdminReply {
    AdminReply { config: Some(Box::new(ConfigReply { settings, changes })), ..AdminReply::default() }
}
