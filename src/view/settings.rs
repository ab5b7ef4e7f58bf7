//! Reads the cluster settings, and presents each with its default and description.

use serde::Serialize;

use nodenomad_client::{Client, Error};
use nodenomad_model::config::{self, Settings, TABLE};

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

/// Fetches the cluster's current settings.
pub async fn fetch(client: &Client) -> Result<Settings, Error> {
    let rows = metadata::rows(client, SETTINGS_PREFIX).await?;
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let pairs: Vec<(String, String)> = rows
        .iter()
        .map(|row| {
            (text(metadata::name(row).strip_prefix(SETTINGS_PREFIX).unwrap_or_default()), text(&row.value))
        })
        .collect();
    let (settings, errors) =
        Settings::from_rows(pairs.iter().map(|(name, value)| (name.as_str(), value.as_str())));
    for error in errors {
        tracing::warn!(%error, "cannot parse a stored setting; showing its default");
    }
    Ok(settings)
}

/// All settings, ordered by name.
pub fn views(settings: &Settings) -> Vec<SettingView> {
    TABLE.iter().map(|setting| SettingView::new(setting, setting.get(settings))).collect()
}

impl SettingView {
    pub fn new(setting: &config::Setting, value: u64) -> SettingView {
        let (unit, shown) = (setting.unit.to_string(), setting.show(value));
        SettingView { name: setting.name, value, default: setting.default, unit, doc: setting.doc, shown }
    }
}
