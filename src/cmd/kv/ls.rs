//! `nomad kv ls`: lists folders and keys of every type, page by page.

use std::ffi::OsString;

use bytes::Bytes;
use nodenomad_model::clock::time::Timestamp;
use nodenomad_view::browse::folder::{self, Entry, EntryKind, FolderQuery};
use nodenomad_view::escape::{self, AsText, JsonKey};
use nodenomad_view::humanize;

use crate::cluster::global::Global;
use crate::cluster::session;
use crate::input::key_args::KeyArgs;
use crate::output::exit::Exit;
use crate::output::failure::{CommandResult, OrFail};
use crate::output::ui::Format;
use crate::range::RowPrinter;

/// The entries of each page after the first, which is shorter so that it appears sooner.
const PAGE_ENTRIES: u64 = 1000;
/// How many bytes of values a table reads per entry, on average, to show their sizes.
const SIZE_BUDGET_PER_ENTRY: u64 = 16 << 10;

/// List folders and keys of every type
///
/// A folder stands for the keys that are equal up to the next delimiter after PREFIX. You see only the keys
/// that you are allowed to read, and the folders that lead to them.
///
/// On a pipe, prints JSON lines with {"key", "type", "ts_text", "expires_at_ms"}. With -o raw, prints only
/// the names.
#[derive(Debug, clap::Args)]
pub struct Ls {
    /// Start of the keys, such as /user/ [default: all keys]
    prefix: Option<OsString>,

    /// Text that ends the name of a folder; "" lists all keys without folders
    #[arg(long, value_name = "TEXT", default_value = "/")]
    delimiter: OsString,

    /// Maximum number of keys and folders
    #[arg(long, value_name = "N")]
    limit: Option<u64>,

    /// Read all values, however large, to show their sizes; adds `value_bytes` or `length` to JSON
    #[arg(long)]
    sizes: bool,

    #[command(flatten)]
    naming: KeyArgs,
}

#[derive(serde::Serialize)]
struct JsonEntry {
    #[serde(flatten)]
    key: JsonKey,
    r#type: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    ts_text: Option<AsText<Timestamp>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    expires_at_ms: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    value_bytes: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    length: Option<u64>,
}

impl Ls {
    pub async fn run(self, global: &Global) -> CommandResult {
        let ui = global.ui();
        let prefix = self.naming.prefix(&self.prefix.unwrap_or_default())?.start.to_name();
        let delimiter = Bytes::from(self.naming.bytes(&self.delimiter)?.into_owned());
        let subfolder = Entry::folder(Bytes::from([&prefix[..], &delimiter[..]].concat()));
        let mut query = FolderQuery { delimiter, ..FolderQuery::new(&prefix) };
        let client = session::connect(global).await?;
        query.catalog = Some(folder::catalog(&client, folder::CATALOG_TIMEOUT).await);
        let is_table = ui.stream_format() == Format::Table;
        let mut printer = RowPrinter::new(&ui);
        let mut left = self.limit.unwrap_or(u64::MAX);
        let mut lacks_sizes = false;
        while left > 0 {
            let table_budget = if is_table { query.limit * SIZE_BUDGET_PER_ENTRY } else { 0 };
            query.size_budget = if self.sizes { u64::MAX } else { table_budget };
            query.limit = query.limit.min(left);
            let page = folder::list(&client, &query).await.or_fail(|| "cannot list the keys".to_owned())?;
            if is_table && query.start.is_none() {
                match &page.entries[..] {
                    [] => ui.note("no keys were found"),
                    // A user who types `/user` wants the contents of `/user/`.
                    [only] if *only == subfolder && page.next.is_none() => {
                        query.prefix = only.name.clone();
                        continue;
                    }
                    _ => ui.line(&table_line(["TYPE", "SIZE", "TTL", "KEY"]))?,
                }
            }
            for entry in &page.entries {
                lacks_sizes |= entry.kind == EntryKind::Value && entry.size.is_none();
                printer.item(
                    || json_entry(entry),
                    || table_row(entry, page.now_ms),
                    || entry.name.to_vec(),
                )?;
            }
            printer.flush()?;
            left = if page.next.is_some() { left - page.entries.len() as u64 } else { 0 };
            query.start = page.next;
            query.limit = PAGE_ENTRIES;
        }
        printer.end()?;
        if is_table && lacks_sizes && !self.sizes {
            ui.note("some values were not read; --sizes shows all sizes");
        }
        Ok(Exit::Done)
    }
}

fn json_entry(entry: &Entry) -> JsonEntry {
    JsonEntry {
        key: JsonKey::new(&entry.name),
        r#type: entry.type_name(),
        ts_text: entry.stamp.map(AsText),
        expires_at_ms: entry.expires_at_ms,
        value_bytes: entry.size.filter(|_| entry.kind == EntryKind::Value),
        length: entry.size.filter(|_| entry.kind != EntryKind::Value),
    }
}

fn table_row(entry: &Entry, now_ms: u64) -> String {
    let size = match (entry.kind, entry.size) {
        (EntryKind::Folder, _) => "-".to_owned(),
        (_, None) => "?".to_owned(),
        (EntryKind::Value, Some(bytes)) => humanize::size(bytes),
        (EntryKind::Collection(_), Some(length)) => humanize::counted(length, "item", "items"),
    };
    let ttl = entry.expires_at_ms.map(|at_ms| humanize::short_duration(at_ms.saturating_sub(now_ms)));
    table_line([entry.type_name(), &size, ttl.as_deref().unwrap_or("-"), &escape::cell(&entry.name)])
}

/// The widths are fixed, because rows are printed before the later ones are known.
fn table_line([kind, size, ttl, key]: [&str; 4]) -> String {
    format!("{kind:<10}  {size:>13}  {ttl:>5}  {key}")
}
