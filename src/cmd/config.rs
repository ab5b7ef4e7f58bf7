//! `nomad config`: reads and changes cluster-wide settings.

use clap::Subcommand;

use crate::cluster::global::Global;
use crate::cluster::session;
use crate::output::exit::Exit;
use crate::output::failure::{CommandResult, Failure, OrFail};
use nodenomad_client::Client;
use nodenomad_model::config::{self, Settings};
use nodenomad_net::wire::ConfigSet;
use nodenomad_net::wire::admin_request::Body;
use nodenomad_view::settings::{self, SettingView, views};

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
        /// New value, such as 5, 10m or 64MiB
        #[arg(allow_negative_numbers = true)]
        value: String,
    },
    /// Reset a setting to its default
    Reset {
        /// Name of the setting
        name: String,
    },
}

impl Config {
    pub async fn run(self, global: &Global) -> CommandResult {
        let ui = global.ui();
        match self {
            Config::Ls => {
                let settings = views(&fetch_settings(&session::connect(global).await?).await?);
                let row = |setting: &SettingView| {
                    let mark = if setting.value == setting.default { "" } else { "*" };
                    vec![format!("{}{mark}", setting.name), setting.shown.clone(), setting.doc.to_owned()]
                };
                let raw = |setting: &SettingView| format!("{}={}", setting.name, setting.value);
                ui.list(&settings, &["NAME", ">VALUE", "DESCRIPTION (* = changed from default)"], row, raw)?;
            }
            Config::Get { name } => {
                find_setting(&name)?;
                let settings = views(&fetch_settings(&session::connect(global).await?).await?);
                let setting = settings
                    .iter()
                    .find(|setting| setting.name == name)
                    .expect("the name was validated above");
                ui.show(setting, || setting.shown.clone(), || setting.value.to_string())?;
            }
            Config::Set { name, value } => {
                // Reject an invalid value before connecting. The cluster validates it again.
                let number = find_setting(&name)?.parse(&value).map_err(|error| usage_failure(&error))?;
                let client = session::connect(global).await?;
                let body = Body::ConfigSet(ConfigSet { name: name.clone(), value, reset: false });
                session::admin(&client, body, || format!("cannot set {name}")).await?;
                let shown = find_setting(&name)?.show(number);
                ui.note(&format!("{name} is now {shown}; nomad config reset {name} restores the default"));
            }
            Config::Reset { name } => {
                let default = find_setting(&name)?;
                let client = session::connect(global).await?;
                let body =
                    Body::ConfigSet(ConfigSet { name: name.clone(), value: String::new(), reset: true });
                session::admin(&client, body, || format!("cannot reset {name}")).await?;
                ui.note(&format!("{name} is back to its default, {}", default.show(default.default)));
            }
        }
        Ok(Exit::Done)
    }
}

/// Fetches the cluster's current settings.
pub async fn fetch_settings(client: &Client) -> Result<Settings, Failure> {
    settings::fetch(client).await.or_fail(|| "cannot read the cluster metadata".to_owned())
}

fn find_setting(name: &str) -> Result<&'static config::Setting, Failure> {
    config::setting(name).map_err(|error| usage_failure(&error))
}

fn usage_failure(error: &config::ConfigError) -> Failure {
    Failure::usage(error.to_string()).hint("nomad config ls")
}
