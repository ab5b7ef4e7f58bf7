//! Changes cluster-wide settings.

use nodenomad_client::Client;
use nodenomad_model::metadata::config::Setting;
use nodenomad_net::wire::ConfigSet;
use nodenomad_net::wire::admin_request::Body;

use super::error::{Error, ErrorKind};
use super::outcome::Outcome;
use super::request::Request;

/// A valid change of one setting.
pub struct Change {
    setting: &'static Setting,
    /// `None` restores the default.
    text: Option<String>,
    pub value: u64,
    /// Makes the change only if the setting still has this version.
    pub if_version: Option<u64>,
}

impl Change {
    /// Parses a new value, such as `10m`. Without one, or with `auto`, the change restores the default.
    pub fn new(setting: &'static Setting, text: Option<String>) -> Result<Change, Error> {
        let text = text.filter(|text| !setting.is_auto(text));
        let value = text.as_deref().map_or(Ok(setting.default), |text| setting.parse(text));
        let value = value.map_err(|error| Error::new(ErrorKind::Invalid, error).hint("nomad config ls"))?;
        Ok(Change { setting, text, value, if_version: None })
    }

    /// Returns false if the change restores the default.
    pub fn is_set(&self) -> bool {
        self.text.is_some()
    }

    /// Like [`Change::new`], for the setting with this name.
    pub fn named(name: &str, text: Option<String>) -> Result<Change, Error> {
        let setting = nodenomad_model::metadata::config::setting(name);
        Change::new(
            setting.map_err(|error| Error::new(ErrorKind::Invalid, error).hint("nomad config ls"))?,
            text,
        )
    }
}

/// Makes a change, and returns the setting's new version.
pub async fn change(client: &Client, change: Change) -> Result<Outcome<u64>, Error> {
    let name = change.setting.name;
    let shown = change.setting.show(change.value);
    let (verb, summary) = match change.text {
        Some(_) => ("set", format!("{name} is now {shown}; nomad config reset {name} restores the default")),
        None => ("reset", format!("{name} is back to its default, {}", change.setting.show_default())),
    };
    let body = Body::ConfigSet(ConfigSet {
        name: name.to_owned(),
        reset: change.text.is_none(),
        value: change.text.map(|_| change.value.to_string()).unwrap_or_default(),
        expected_stamp: change.if_version,
    });
    let (reply, outcome) = Request::new(body, format!("cannot {verb} {name}")).send(client).await?;
    Ok(outcome
        .with(summary, reply.config.and_then(|config| Some(config.settings.first()?.stamp)).unwrap_or(0)))
}
