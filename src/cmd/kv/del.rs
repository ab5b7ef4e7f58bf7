//! `nomad kv del`: deletes a key, or all keys with a prefix.

use std::collections::BTreeMap;
use std::ffi::OsString;

use nodenomad_admin::jobs::Deletion;
use nodenomad_view::escape::{self, JsonKey};
use nodenomad_view::humanize::{count, counted};
use serde::Serialize;

use crate::cluster::global::Global;
use crate::cluster::session;
use crate::input::key_args::KeyArgs;
use crate::input::restore_args::check_prefix;
use crate::job::follow::{Follower, JobArgs, note_undo, show_detached};
use crate::kv::write_state::{ResultKind, SeenArg, report};
use crate::output::exit::Exit;
use crate::output::failure::{CommandResult, OrFail};
use crate::output::progress::{Progress, Unit};

/// The bytes that end a segment of a key.
const SEPARATORS: &[u8] = b"/:";
/// Maximum number of folders that a question names.
const FOLDERS_MAX: usize = 8;

/// Delete a key, or all keys with a prefix
///
/// The exit code is 0 whether or not the key existed. With -o json, the output says whether the key existed.
///
/// With --prefix, the command counts the keys and asks for confirmation. It skips the rows of graphs and views, and
/// nomad job undo brings the keys back.
#[derive(Debug, clap::Args)]
pub struct Del {
    /// Key to delete
    #[arg(required_unless_present = "prefix", conflicts_with_all = ["prefix", "all", "dry_run", "detach", "no_undo"])]
    key: Option<OsString>,

    /// Delete all keys that start with P
    #[arg(long, value_name = "P", conflicts_with = "seen")]
    prefix: Option<OsString>,

    /// Accept an empty prefix, which deletes the keys of all databases
    #[arg(long)]
    all: bool,

    /// Count the keys, and delete nothing
    #[arg(long, conflicts_with_all = ["detach", "no_undo"])]
    dry_run: bool,

    #[command(flatten)]
    job: JobArgs,

    #[command(flatten)]
    naming: KeyArgs,

    #[command(flatten)]
    seen: SeenArg,
}

#[derive(Serialize)]
struct DelOutput {
    #[serde(flatten)]
    key: JsonKey,
    existed: bool,
}

#[derive(Serialize)]
struct PrefixOutput {
    dry_run: bool,
    /// `None` in a dry run, if the user may not read the keys.
    deleted: Option<u64>,
    job: Option<u64>,
}

/// The keys of a prefix by folder. A prefix that ends inside a segment, such as `/order`, also matches `/order-archive/`.
struct Matches<'a> {
    prefix: &'a [u8],
    folders: BTreeMap<Vec<u8>, u64>,
    keys: u64,
}

impl Matches<'_> {
    fn is_folder(&self) -> bool {
        self.prefix.last().is_none_or(|byte| SEPARATORS.contains(byte))
    }

    fn add(&mut self, key: &[u8]) {
        self.keys += 1;
        let end = (self.prefix.len()..key.len()).find(|at| SEPARATORS.contains(&key[*at]));
        let Some(folder) = end.map(|end| &key[..=end]) else { return };
        if let Some(keys) = self.folders.get_mut(folder) {
            *keys += 1;
        } else if self.folders.len() < FOLDERS_MAX {
            self.folders.insert(folder.to_vec(), 1);
        }
    }

    /// Says where the keys are, as in `under /order/`.
    fn describe(&self) -> String {
        let prefix = escape::short(self.prefix, 60);
        if self.is_folder() {
            return if prefix.is_empty() { "in all databases".to_owned() } else { format!("under {prefix}") };
        }
        if self.folders.is_empty() {
            return format!("starting with {prefix}");
        }
        let folders = self.folders.iter();
        let mut parts: Vec<String> = folders
            .map(|(folder, keys)| format!("{} under {}", count(*keys), escape::short(folder, 60)))
            .collect();
        let others = self.keys - self.folders.values().sum::<u64>();
        parts.extend((others > 0).then(|| counted(others, "other", "others")));
        format!("starting with {prefix} ({})", parts.join(", "))
    }
}

impl Del {
    pub async fn run(self, global: &Global) -> CommandResult {
        let ui = global.ui();
        let Some(key) = &self.key else { return self.delete_prefix(global).await };
        let key = self.naming.key(key)?;
        let client = session::connect(global).await?;
        let seen = self.seen.for_key(&client, &key)?;
        if client.has_available_writes(&key) {
            let state = client.register(&key).seen(seen).delete().await;
            let state = state.or_fail(|| format!("cannot delete {}", escape::short(&key, 60)))?;
            return report(&ui, &key, state, ResultKind::Existed);
        }
        let existed =
            client.delete(&key).await.or_fail(|| format!("cannot delete {}", escape::short(&key, 60)))?;
        ui.after_write().show_json(&DelOutput { key: JsonKey::new(&key), existed })?;
        if !existed && !ui.is_json() {
            ui.note(&format!("{} was already absent", escape::short(&key, 60)));
        }
        Ok(Exit::Done)
    }

    async fn delete_prefix(&self, global: &Global) -> CommandResult {
        let (ui, prefix) = (global.ui(), self.prefix.clone().unwrap_or_default());
        check_prefix(Some(&prefix), self.all, "deleted")?;
        let range = self.naming.prefix(&prefix)?;
        let mut matches = Matches { prefix: range.start.name(), folders: BTreeMap::new(), keys: 0 };
        let client = session::connect(global).await?;
        let mut progress = Progress::start(&ui, "counting", Unit::Keys, None);
        let deletion = Deletion::plan(&client, range.clone(), |key| {
            matches.add(key);
            progress.set_position(matches.keys);
        })
        .await;
        progress.finish();
        let deletion = deletion?;
        let place = matches.describe();
        let checked = if self.dry_run { Some(deletion.check(&client, &place).await?) } else { None };
        ui.warn_all(checked.as_ref().map_or(&deletion.warnings, |checked| &checked.warnings));
        let keys = deletion.keys.map_or("all keys".to_owned(), |keys| counted(keys, "key", "keys"));
        if self.dry_run || deletion.keys == Some(0) {
            let text =
                checked.map_or_else(|| format!("there are no keys {place}"), |checked| checked.summary);
            let output = PrefixOutput { dry_run: self.dry_run, deleted: deletion.keys, job: None };
            ui.show(&output, || text, || deletion.keys.map(|keys| keys.to_string()).unwrap_or_default())?;
            return Ok(Exit::Done);
        }
        if !ui.confirm(&format!("Delete {keys} {place}?"))? {
            return Ok(Exit::No);
        }
        let outcome = Follower::new(&ui, &client, self.job)
            .run(async |options| deletion.run(&client, options).await)
            .await?
            .except(&deletion.warnings);
        if let Some(shown) = show_detached(&ui, &outcome) {
            return shown;
        }
        let output = PrefixOutput {
            dry_run: false,
            deleted: Some(outcome.result),
            job: outcome.job.as_ref().map(|job| job.id),
        };
        ui.after_write().summarize(&outcome, &output, outcome.result.to_string())?;
        note_undo(&ui, &outcome);
        Ok(Exit::Done)
    }
}
