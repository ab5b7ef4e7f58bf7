//! Reads the cluster settings, and presents each with its default and description.

use std::collections::BTreeMap;

use nodenomad_client::{Client, Error};
use nodenomad_model::metadata::config::{self, Settings};
use serde::Serialize;

use super::metadata;

/// The prefix of the system keys that store settings.
const SETTINGS_PREFIX: &[u8] = b"_/cluster/config/";

/// One setting, as `config ls` shows it.
#[derive(Serialize)]
pub struct SettingView {
    pub name: &'static str,
    /// In the unit given by the suffix of the name.
    pub value: u64,
    pub default: u64,
    pub unit: String,
    pub doc: &'static str,
    #[serde(skip)]
    pub shown: String,
    #[serde(skip)]
    pub is_default: bool,
}

/// Fetches the names and values of the settings that are not at their defaults.
pub async fn fetch_stored(client: &Client) -> Result<BTreeMap<String, String>, Error> {
    let rows = metadata::rows(client, SETTINGS_PREFIX).await?;
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let name = |row| text(metadata::name(row).strip_prefix(SETTINGS_PREFIX).unwrap_or_default());
    Ok(rows.iter().map(|row| (name(row), text(&row.value))).collect())
}

/// Fetches the cluster's current settings.
pub async fn fetch(client: &Client) -> Result<Settings, Error> {
    let stored = fetch_stored(client).await?;
    let (settings, errors) =
        Settings::from_rows(stored.iter().map(|(name, value)| (name.as_str(), value.as_str())));
    for error in errors {
        tracing::warn!(%error, "cannot parse a stored setting; showing its default");
    }
    Ok(settings)
}

/// Fetches the value of a setting if a user has set it.
pub async fn fetch_explicit(client: &Client, name: &str) -> Result<Option<u64>, Error> {
    let stored = fetch_stored(client).await?;
    Ok(stored.get(name).and_then(|text| config::setting(name).ok()?.parse(text).ok()))
}

/// All settings, ordered by name.
pub fn views(stored: &BTreeMap<String, String>) -> Vec<SettingView> {
    let view = |setting: &config::Setting| {
        let text = stored.get(setting.name).map(String::as_str);
        SettingView::new(setting, setting.value_of(text), text.is_some())
    };
    config::TABLE.iter().map(view).collect()
}

impl SettingView {
    pub fn new(setting: &config::Setting, value: u64, is_set: bool) -> SettingView {
        let config::Setting { name, default, doc, .. } = *setting;
        let shown = if is_set { setting.show(value) } else { setting.show_default() };
        let is_default = shown == setting.show_default();
        SettingView { name, value, default, unit: setting.unit.to_string(), doc, shown, is_default }
    }
}
