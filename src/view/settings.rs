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
    let value = |setting: &config::Setting| setting.value_of(stored.get(setting.name).map(String::as_str));
    config::TABLE.iter().map(|setting| SettingView::new(setting, value(setting))).collect()
}

impl SettingView {
    pub fn new(setting: &config::Setting, value: u64) -> SettingView {
        let (unit, shown) = (setting.unit.to_string(), setting.show(value));
        SettingView { name: setting.name, value, default: setting.default, unit, doc: setting.doc, shown }
    }
}
