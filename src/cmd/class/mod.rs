//! `nomad class`: shows and changes the data classes of key prefixes.

mod advise;
mod change;

use std::ffi::OsString;

use clap::Subcommand;
use nodenomad_client::{Client, Error};
use nodenomad_model::data::key::Key;
use nodenomad_model::metadata::class::{Class as Definition, OPTIONS, Preset};
use nodenomad_view::classes::{self, ClassView};
use nodenomad_view::cluster::Cluster;

use crate::cluster::global::Global;
use crate::cluster::session;
use crate::input::key_args::KeyArgs;
use crate::output::exit::Exit;
use crate::output::failure::{CommandResult, Failure, OrFail};
use crate::output::table;
use change::ChangeArgs;

/// Set the TTL, storage, replicas and consistency of key prefixes
///
/// A class applies to all keys with its prefix in database 0, through every protocol. The longest matching
/// prefix wins. Keys that match no prefix are persistent.
#[derive(Debug, Subcommand)]
pub enum Class {
    /// List the prefixes that have a class, with their sizes and evictions
    Ls,
    /// Show the class that applies to a key, with all its options
    Show {
        /// Key or prefix
        key: OsString,
        #[command(flatten)]
        naming: KeyArgs,
    },
    /// Give a prefix a class, or replace its class
    ///
    /// Options that are not given take the values of CLASS, even if the prefix had other values before. The
    /// command returns when the class is in force. A class that the cluster cannot satisfy is refused, and
    /// nothing changes.
    #[command(after_long_help = reference())]
    Set {
        /// Key prefix; "" matches all keys
        prefix: OsString,
        /// ephemeral, computational, session or persistent
        class: String,
        /// Options that override those of the class, such as ttl=1h or max=2GiB; --help lists them
        #[arg(value_name = "OPTION=VALUE")]
        options: Vec<String>,
        #[command(flatten)]
        change: ChangeArgs,
    },
    /// Remove the class of a prefix; its keys keep their expiry times
    Unset {
        /// Key prefix, exactly as nomad class ls shows it
        prefix: OsString,
        #[command(flatten)]
        change: ChangeArgs,
    },
    /// List the key ranges that have not been used for a long time, as candidates for the cold tier
    #[command(add = crate::input::effect::ReadOnly)]
    Advise(advise::Advise),
}

impl Class {
    pub async fn run(self, global: &Global) -> CommandResult {
        match self {
            Class::Ls => list(global).await,
            Class::Advise(advise) => advise.run(&global.ui(), &session::connect(global).await?).await,
            Class::Show { key, naming } => show(global, &naming.bytes(&key)?).await,
            Class::Set { prefix, class, options, change } => {
                change.run(global, &prefix, Some((class, options))).await
            }
            Class::Unset { prefix, change } => change.run(global, &prefix, None).await,
        }
    }
}

async fn list(global: &Global) -> CommandResult {
    let (ui, client) = (global.ui(), session::connect(global).await?);
    let views = fetch(&client).await?;
    if views.is_empty() && ui.format().is_none() {
        ui.note("no prefix has a class, so all keys are persistent; see nomad class set --help");
        return Ok(Exit::Done);
    }
    let or_dash = |text: String| if text.is_empty() { "-".to_owned() } else { text };
    let row = |view: &ClassView| {
        let overrides = view.definition.overrides().join(" ");
        vec![view.label.clone(), view.class.to_owned(), or_dash(overrides), or_dash(view.usage_text())]
    };
    let raw = |view: &ClassView| format!("{}\t{}", view.label, view.definition);
    ui.list(&views, &["PREFIX", "CLASS", "OVERRIDES", "USAGE"], row, raw)?;
    Ok(Exit::Done)
}

async fn show(global: &Global, name: &[u8]) -> CommandResult {
    let key = match name {
        b"" => Key::FIRST_USER,
        name => Key::from_name(name).map_err(|error| Failure::usage("invalid key").caused_by(&error))?,
    };
    let client = session::connect(global).await?;
    let views = fetch(&client).await?;
    let plain = ClassView::new(client.classes().find(&key).map(|owner| &**owner));
    let is_same = |view: &ClassView| (&view.prefix, &view.prefix_b64) == (&plain.prefix, &plain.prefix_b64);
    let view = views.into_iter().find(is_same).unwrap_or(plain);
    let page = || {
        let is_default = view.prefix.is_none() && view.prefix_b64.is_none();
        let prefix = if is_default { "none matches, so the default applies" } else { &view.label };
        let mut rows = vec![("prefix", prefix.to_owned()), ("class", view.class.to_owned())];
        rows.extend(view.definition.options());
        rows.extend(Some(("usage", view.usage_text())).filter(|(_, text)| !text.is_empty()));
        table::pairs(&rows)
    };
    global.ui().show(&view, page, || view.definition.to_string())?;
    Ok(Exit::Done)
}

/// Fetches the current classes. Every user can read them, but their usage needs the `monitor` permission.
async fn fetch(client: &Client) -> Result<Vec<ClassView>, Failure> {
    let map = session::map(client).await?;
    match client.status().await {
        Err(Error::Forbidden(_)) => {
            Ok(client.classes().iter().map(|owner| ClassView::new(Some(owner))).collect())
        }
        status => {
            let status = status.or_fail(|| "cannot get the status of the nodes".to_owned())?;
            Ok(classes::views(&map, &Cluster::new(&map, &status).nodes_up()))
        }
    }
}

/// The classes and options, for `--help`.
fn reference() -> String {
    let preset = |preset: &Preset| {
        let persistent = Definition::PERSISTENT.arguments();
        let mut own = Definition::preset(*preset).arguments();
        own.retain(|argument| !persistent.contains(argument));
        let text = if own.is_empty() {
            "the default: durable, linearizable and backed up".to_owned()
        } else {
            own.join(" ")
        };
        format!("  {preset:<15}{text}\n")
    };
    let options = OPTIONS
        .iter()
        .map(|option| format!("  {:<15}{}\n{:17}({})\n", option.name, option.doc, "", option.values));
    format!(
        "Classes:\n{}\nClass options:\n{}\nExamples:\n  nomad class set /cache/ ephemeral ttl=10m max=2GiB\n  \
         nomad class set /login/ session ttl=1h",
        Preset::ALL.iter().map(preset).collect::<String>(),
        options.collect::<String>()
    )
}
