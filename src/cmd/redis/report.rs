//! The results of a single copy, a dry run and a comparison. Whatever is missing is named, and makes the exit code 1.

use std::collections::BTreeMap;
use std::time::Duration;

use nodenomad_model::wording::counted;
use nodenomad_redis::import::{Copied, Inspection, NamedKey, Plan, Tally, Verification};
use nodenomad_view::escape::{self, JsonKey};
use serde::Serialize;

use crate::output::exit::Exit;
use crate::output::failure::CommandResult;
use crate::output::format;
use crate::output::ui::Ui;

pub const KEY_COLUMNS: usize = 28;

#[derive(Serialize)]
struct KeyNote {
    database: u64,
    #[serde(flatten)]
    key: JsonKey,
    reason: &'static str,
}

/// What all three results have.
#[derive(Serialize)]
struct SourceSummary<'a> {
    keys: u64,
    /// The number of keys whose type comes from a Redis module.
    collections_left_out: u64,
    /// The number of keys whose name or value cannot be stored.
    unfit_left_out: u64,
    /// The first of both.
    left_out: Vec<KeyNote>,
    /// The number of keys in each database that was not selected.
    other_databases: &'a BTreeMap<u64, u64>,
    duration_ms: u64,
}

#[derive(Serialize)]
struct CopySummary<'a> {
    #[serde(flatten)]
    source: SourceSummary<'a>,
    libraries: usize,
    /// The keys of the cluster that the source does not have.
    deleted: u64,
    not_in_source: Option<u64>,
    /// The job that has deleted keys.
    job: Option<u64>,
}

#[derive(Serialize)]
struct DryRunSummary<'a> {
    #[serde(flatten)]
    source: SourceSummary<'a>,
    unsupported_commands: Vec<&'a String>,
    /// The number of keys that would be deleted, and (below) the first of them.
    deleted: u64,
    missing: Vec<KeyNote>,
    missing_libraries: &'a [String],
}

#[derive(Serialize)]
struct VerifySummary<'a> {
    #[serde(flatten)]
    source: SourceSummary<'a>,
    differing_keys: u64,
    differing_libraries: u64,
    differences: Vec<KeyNote>,
}

fn notes(keys: &[NamedKey]) -> Vec<KeyNote> {
    keys.iter()
        .map(|it| KeyNote { database: it.database, key: JsonKey::new(&it.key), reason: it.why })
        .collect()
}

fn summary(tally: &Tally, duration: Duration) -> SourceSummary<'_> {
    SourceSummary {
        keys: tally.keys,
        collections_left_out: tally.of_modules,
        unfit_left_out: tally.unfit,
        left_out: notes(&tally.left_out),
        other_databases: &tally.unselected,
        duration_ms: duration.as_millis() as u64,
    }
}

/// The lines that name some of `count` keys. Each starts with a line break.
fn key_list(heading: &str, count: u64, named: &[NamedKey]) -> String {
    if count == 0 {
        return String::new();
    }
    let line = |it: &NamedKey| {
        format!("\n  db {}  {}: {}", it.database, escape::short(&it.key, KEY_COLUMNS), it.why)
    };
    let mut text = format!(
        "\n{heading}: {}{}",
        counted(count, "key", "keys"),
        named.iter().map(line).collect::<String>()
    );
    if count > named.len() as u64 {
        text += &format!("\n  and {} more", format::count(count - named.len() as u64));
    }
    text
}

fn left_out(tally: &Tally) -> u64 {
    tally.of_modules + tally.unfit
}

fn exit(is_complete: bool) -> CommandResult {
    Ok(if is_complete { Exit::Done } else { Exit::No })
}

/// A phrase such as "2 keys and 1 function library", or `None` if both are 0.
pub fn keys_and_libraries(keys: u64, libraries: u64) -> Option<String> {
    let keys = (keys > 0).then(|| counted(keys, "key", "keys"));
    let libraries = (libraries > 0).then(|| counted(libraries, "function library", "function libraries"));
    keys.into_iter().chain(libraries).reduce(|keys, libraries| format!("{keys} and {libraries}"))
}

pub fn copy(ui: &Ui, copied: &Copied, job: Option<u64>, duration: Duration) -> CommandResult {
    let &Copied { ref tally, libraries, missing, deleted } = copied;
    let result =
        CopySummary { source: summary(tally, duration), libraries, deleted, not_in_source: missing, job };
    let page = || {
        let mut text = format!("imported {}", counted(tally.keys, "key", "keys"));
        if result.libraries > 0 {
            text += &format!(" and {}", counted(result.libraries, "library", "libraries"));
        }
        text += &format!(" in {}", format::format_duration(result.source.duration_ms));
        if result.deleted > 0 {
            text += &format!("; deleted {}", counted(result.deleted, "key", "keys"));
        }
        text + &key_list("left out", left_out(tally), &tally.left_out)
    };
    ui.show(&result, page, || tally.keys.to_string())?;
    if let Some(count) = missing.filter(|count| *count > deleted) {
        ui.warn(&format!(
            "{} not in the source; see --delete-missing",
            counted(count, "key here is", "keys here are")
        ));
    }
    exit(left_out(tally) == 0)
}

pub fn inspection(ui: &Ui, inspection: &Inspection, duration: Duration) -> CommandResult {
    let Inspection { plan: Plan { tally, missing, missing_libraries, .. }, unsupported_commands } =
        inspection;
    let result = DryRunSummary {
        source: summary(tally, duration),
        unsupported_commands: unsupported_commands.iter().collect(),
        deleted: missing.keys,
        missing: notes(&missing.named),
        missing_libraries,
    };
    let page = || {
        let mut text = format!("would import {}", counted(tally.keys, "key", "keys"));
        text += &key_list("would leave out", left_out(tally), &tally.left_out);
        text += &key_list("would delete", missing.keys, &missing.named);
        missing_libraries.iter().for_each(|name| text += &format!("\nwould delete the library {name}"));
        if !unsupported_commands.is_empty() {
            text += "\ncommands that the source has run, and that are not supported:";
            unsupported_commands
                .iter()
                .for_each(|name| text += &format!("\n  {}", escape::cell(name.as_bytes())));
        }
        text
    };
    ui.show(&result, page, || tally.keys.to_string())?;
    exit(left_out(tally) == 0 && unsupported_commands.is_empty())
}

pub fn verification(ui: &Ui, verification: &Verification, duration: Duration) -> CommandResult {
    let Verification { tally, differing, differences, differing_libraries } = verification;
    let result = VerifySummary {
        source: summary(tally, duration),
        differing_keys: *differing,
        differing_libraries: *differing_libraries,
        differences: notes(differences),
    };
    let total = differing + differing_libraries + left_out(tally);
    let page = || {
        let verdict = if total == 0 { "both sides are equal" } else { "the sides differ" };
        let mut text = format!("compared {}: {verdict}", counted(tally.keys, "key", "keys"));
        text += &key_list("different", *differing, differences);
        text += &key_list("cannot be imported", left_out(tally), &tally.left_out);
        if *differing_libraries > 0 {
            text +=
                &format!("\nmissing or different: {}", counted(*differing_libraries, "library", "libraries"));
        }
        text
    };
    ui.show(&result, page, || total.to_string())?;
    exit(total == 0)
}
