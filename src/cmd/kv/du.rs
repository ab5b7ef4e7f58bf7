//! `nomad kv du`: the largest folders, and what else fills the disks.

use std::ffi::OsString;

use bytes::Bytes;
use nodenomad_admin::sizes::{self, DELIMITERS_DEFAULT, Kind, Sizes, figures};
use nodenomad_net::wire::Size;
use nodenomad_view::escape::text_or_b64;
use nodenomad_view::humanize;
use serde_json::{Value, json};

use crate::cluster::global::Global;
use crate::cluster::session;
use crate::input::key_args::KeyArgs;
use crate::output::exit::Exit;
use crate::output::failure::CommandResult;
use crate::output::table;

/// Show the largest folders, and what else fills the disks
///
/// A size is that of the names and current values of the keys that you are allowed to read, in one replica and
/// before compression. It includes collections. Large folders are estimated from samples, and marked with ~.
///
/// Without PREFIX, a second table divides each node's disk into current DATA, the HISTORY of earlier versions,
/// GARBAGE that awaits compaction, the write-ahead LOG, and OTHER files. It needs the permission monitor.
#[derive(Debug, clap::Args)]
#[command(add = crate::input::effect::ReadOnly)]
pub struct Du {
    /// Start of the keys, such as /user/ [default: all keys]
    prefix: Option<OsString>,

    /// Characters that each end the name of a folder
    #[arg(long, value_name = "TEXT", default_value = DELIMITERS_DEFAULT)]
    delimiter: OsString,

    /// Number of folders and keys to list
    #[arg(long, value_name = "N", default_value_t = 20)]
    limit: usize,

    #[command(flatten)]
    naming: KeyArgs,
}

impl Du {
    pub async fn run(self, global: &Global) -> CommandResult {
        let prefix = self.naming.prefix(&self.prefix.unwrap_or_default())?.start.to_name();
        let delimiters = Bytes::from(self.naming.bytes(&self.delimiter)?.into_owned());
        let (ui, client) = (global.ui(), session::connect(global).await?);
        let sizes = ui.warned(sizes::measure(&client, &prefix, &delimiters, self.limit).await?);
        let lines =
            sizes.entries.iter().map(|it| format!("{} {} {}", it.size.bytes, it.size.keys, it.label()));
        ui.show(&to_json(&sizes), || tables(&sizes, ui.columns()), || Vec::from_iter(lines).join("\n"))?;
        if let Some(largest) =
            sizes.entries.first().filter(|it| it.kind == Kind::Folder && it.size.is_estimate && !ui.is_json())
        {
            ui.note(&format!(
                "~ marks an estimate; nomad kv du PREFIX looks into a folder, such as {}",
                largest.label()
            ));
        }
        Ok(Exit::Done)
    }
}

fn tables(sizes: &Sizes, columns: Option<u16>) -> String {
    let row = |size: Size, name: String| {
        let ([bytes, keys], percent) =
            (figures(size), 100.0 * size.bytes as f64 / sizes.total.bytes.max(1) as f64);
        vec![bytes, keys, format!("{percent:.0}%"), name]
    };
    let rows = sizes.entries.iter().map(|entry| row(entry.size, entry.label()));
    let rows = rows.chain([row(sizes.total, "(total)".to_owned())]).collect();
    let mut text = match sizes.entries.is_empty() {
        true => "no readable keys were found\n".to_owned(),
        false => table::render(columns, &[">SIZE", ">KEYS", ">SHARE", "NAME"], rows),
    };
    if !sizes.disks.is_empty() {
        let rows = sizes.disks.iter().map(|(node, it)| {
            let parts = [
                it.data_bytes,
                it.history_bytes,
                it.garbage_bytes,
                it.log_bytes,
                it.other_bytes,
                it.free_bytes,
            ];
            [node.to_string()].into_iter().chain(parts.map(humanize::size)).collect()
        });
        let header = ["NODE", ">DATA", ">HISTORY", ">GARBAGE", ">LOG", ">OTHER", ">FREE"];
        text = format!("{text}\n{}", table::render(columns, &header, rows.collect()));
        text.extend(sizes.disks.iter().flat_map(sizes::holders).map(|line| line + "\n"));
    }
    text.trim_end().to_owned()
}

fn to_json(sizes: &Sizes) -> Value {
    let entries = sizes.entries.iter().map(|entry| {
        let ((name, name_b64), Size { bytes, keys, is_estimate }) = (text_or_b64(&entry.name), entry.size);
        json!({"type": entry.kind.name(), "name": name, "name_b64": name_b64, "bytes": bytes, "keys": keys,
            "is_estimate": is_estimate})
    });
    let disks = sizes.disks.iter().map(|(node, it)| {
        let held = Value::from_iter(it.held.iter().map(|held| (held.holder.clone(), held.bytes)));
        json!({"node": node.0, "data_bytes": it.data_bytes, "history_bytes": it.history_bytes, "held_bytes": held,
            "garbage_bytes": it.garbage_bytes, "log_bytes": it.log_bytes, "other_bytes": it.other_bytes,
            "free_bytes": it.free_bytes})
    });
    let Size { bytes, keys, is_estimate } = sizes.total;
    json!({"bytes": bytes, "keys": keys, "is_estimate": is_estimate, "entries": Value::from_iter(entries),
        "disks": Value::from_iter(disks)})
}
