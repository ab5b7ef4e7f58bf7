//! `nomad config`: reads and changes cluster-wide settings.

use clap::Subcommand;
use nodenomad_admin::config::Change;
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::metadata::config;
use nodenomad_model::wire::SettingChange;
use nodenomad_view::escape;
use nodenomad_view::settings::{self, SettingView, views};
use serde::Serialize;

use crate::cluster::global::Global;
use crate::cluster::session;
use crate::output::exit::Exit;
use crate::output::failure::{CommandResult, Failure, OrFail};
use crate::output::format;

/// Read and change cluster settings
#[derive(Debug, Subcommand)]
pub enum Config {
    /// List all settings with their values and descriptions
    Ls,
    /// Print the value of a setting
    Get {
        /// Name of the setting
        name: String,
    },
    /// Change a setting on all nodes immediately
    Set {
        /// Name of the setting
        name: String,
        /// New value, such as 5, on, off, 10m or 1GB (which equals 1GiB)
        #[arg(allow_negative_numbers = true)]
        value: String,
    },
    /// Reset a setting to its default
    Reset {
        /// Name of the setting
        name: String,
    },
    /// List recent changes of settings, newest first
    #[command(add = crate::input::effect::ReadOnly)]
    History {
        /// List only the changes of this setting
        name: Option<String>,
    },
}

#[derive(Serialize)]
struct ChangeView {
    ts: u64,
    ts_text: String,
    at_ms: u64,
    name: String,
    /// As `nomad config set` accepts it. `None` means the default.
    old: Option<String>,
    new: Option<String>,
    user: Option<String>,
}

impl Config {
    pub async fn run(self, global: &Global) -> CommandResult {
        let ui = global.ui();
        match self {
            Config::Ls => {
                let settings = fetch_views(global).await?;
                let row = |setting: &SettingView| {
                    let mark = if setting.is_default { "" } else { "*" };
                    vec![format!("{}{mark}", setting.name), setting.shown.clone(), setting.doc.to_owned()]
                };
                let raw = |setting: &SettingView| format!("{}={}", setting.name, setting.value);
                ui.list(&settings, &["NAME", ">VALUE", "DESCRIPTION (* = changed from default)"], row, raw)?;
            }
            Config::Get { name } => {
                find_setting(&name)?;
                let settings = fetch_views(global).await?;
                let setting = settings
                    .iter()
                    .find(|setting| setting.name == name)
                    .expect("the name was validated above");
                ui.show(setting, || setting.shown.clone(), || setting.value.to_string())?;
            }
            Config::Set { name, value } => return change(global, Change::named(&name, Some(value))?).await,
            Config::Reset { name } => return change(global, Change::named(&name, None)?).await,
            Config::History { name } => list_history(global, name.as_deref()).await?,
        }
        Ok(Exit::Done)
    }
}

async fn change(global: &Global, change: Change) -> CommandResult {
    let (ui, client) = (global.ui(), session::connect(global).await?);
    let loss = Vec::from_iter(nodenomad_admin::config::loss(&client, &change).await);
    ui.warn_all(&loss);
    if !loss.is_empty() && !ui.confirm_on_terminal("Change the setting?")? {
        return Ok(Exit::No);
    }
    ui.report(nodenomad_admin::config::change(&client, change).await?.except(&loss));
    Ok(Exit::Done)
}

async fn list_history(global: &Global, name: Option<&str>) -> Result<(), Failure> {
    name.map(find_setting).transpose()?;
    let client = session::connect(global).await?;
    let context = || "cannot read the history of settings".to_owned();
    let changes = client.config().await.or_fail(context)?.changes.into_iter().rev();
    let view = |change: SettingChange| {
        let (stamp, (old, new)) = (Timestamp(change.stamp), change.shown_values());
        let user = Some(change.user).filter(|user| !user.is_empty());
        ChangeView {
            ts: stamp.0,
            ts_text: stamp.to_string(),
            at_ms: stamp.ms(),
            name: change.name,
            old,
            new,
            user,
        }
    };
    let changes: Vec<ChangeView> =
        changes.filter(|change| name.is_none_or(|name| change.name == name)).map(view).collect();
    let row = |change: &ChangeView| {
        let cell =
            |text: &Option<String>, absent: &str| escape::cell(text.as_deref().unwrap_or(absent).as_bytes());
        let (old, new) = (cell(&change.old, "default"), cell(&change.new, "default"));
        vec![format::datetime(change.at_ms), change.name.clone(), old, new, cell(&change.user, "-")]
    };
    global
        .ui()
        .list(&changes, &["TIME", "NAME", ">OLD", ">NEW", "USER"], row, |change| row(change).join("\t"))
}

async fn fetch_views(global: &Global) -> Result<Vec<SettingView>, Failure> {
    let stored = settings::fetch_stored(&session::connect(global).await?).await;
    Ok(views(&stored.or_fail(|| "cannot read the cluster metadata".to_owned())?))
}

fn find_setting(name: &str) -> Result<&'static config::Setting, Failure> {
    config::setting(name).map_err(|error| Failure::usage(error.to_string()).hint("nomad config ls"))
}
