//! Changes cluster-wide settings.

use nodenomad_client::Client;
use nodenomad_model::metadata::config::Setting;
use nodenomad_net::wire::ConfigSet;
use nodenomad_net::wire::admin_request::Body;

use super::error::{Error, ErrorKind};
use super::outcome::Outcome;
use super::request::Request;

/// The settings whose decrease deletes data, and what it deletes.
const LOSSES: [(&str, &str); 2] = [
    ("replicas", "the cluster deletes the surplus replicas, so its shards tolerate fewer node failures"),
    ("retention_ms", "the cluster discards the older history, which no read or restore can then use"),
];

/// A valid change of one setting.
pub struct Change {
    setting: &'static Setting,
    /// `None` restores the default.
    text: Option<String>,
    pub value: u64,
    /// Makes the change only if the setting still has this version.
    pub if_version: Option<u64>,
    /// Only checks and describes the change.
    pub dry_run: bool,
}

/// The result of a change.
pub struct Changed {
    /// The setting's new version.
    pub version: u64,
    /// The change that restores the earlier state while the setting has that version. `None` if nothing has changed.
    pub undo: Option<Change>,
}

impl Change {
    /// Parses a new value, such as `10m`. Without one, or with `auto`, the change restores the default.
    pub fn new(setting: &'static Setting, text: Option<String>) -> Result<Change, Error> {
        let text = text.filter(|text| !setting.is_auto(text));
        let value = text.as_deref().map_or(Ok(setting.default), |text| setting.parse(text));
        let value = value.map_err(|error| Error::new(ErrorKind::Invalid, error).hint("nomad config ls"))?;
        Ok(Change { setting, text, value, if_version: None, dry_run: false })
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

/// Says what a change would delete, if anything. The command line asks for confirmation.
pub async fn loss(client: &Client, change: &Change) -> Option<String> {
    let Change { setting, value, .. } = change;
    let (name, loss) = LOSSES.into_iter().find(|(name, _)| *name == setting.name)?;
    // A caller who cannot read the settings is warned of a value below the default.
    let all = client.config().await.unwrap_or_default().settings;
    let current = setting.value_of(all.iter().find(|it| it.name == name).and_then(|it| it.value.as_deref()));
    (*value < current)
        .then(|| format!("{name} falls from {} to {}: {loss}", setting.show(current), setting.show(*value)))
}

/// Makes a change.
pub async fn change(client: &Client, change: Change) -> Result<Outcome<Changed>, Error> {
    let name = change.setting.name;
    let shown = change.setting.show(change.value);
    let (verb, summary) = match change.text {
        Some(_) if change.dry_run => ("set", format!("{name} would be {shown}")),
        None if change.dry_run => {
            ("reset", format!("{name} would be back to its default, {}", change.setting.show_default()))
        }
        Some(_) => ("set", format!("{name} is now {shown}; nomad config reset {name} restores the default")),
        None => ("reset", format!("{name} is back to its default, {}", change.setting.show_default())),
    };
    let loss = loss(client, &change).await;
    let body = Body::ConfigSet(ConfigSet {
        name: name.to_owned(),
        reset: change.text.is_none(),
        value: change.text.map(|_| change.value.to_string()).unwrap_or_default(),
        expected_stamp: change.if_version,
    });
    let request = Request::new(body, format!("cannot {verb} {name}")).dry_run(change.dry_run);
    let (reply, outcome) = request.send(client).await?;
    let mut config = reply.config.unwrap_or_default();
    let version = config.settings.first().map_or(0, |setting| setting.stamp);
    let undo = config.changes.pop().and_then(|made| Change::new(change.setting, made.old).ok());
    let undo = undo.map(|undo| Change { if_version: Some(version), ..undo });
    Ok(outcome.warn(loss).with(summary, Changed { version, undo }))
}
