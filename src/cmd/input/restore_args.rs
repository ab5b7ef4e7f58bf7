//! The options that select the keys and the conflict policy of an undo or a restore.

use std::ffi::OsString;

use nodenomad_model::data::key::{Database, Key, KeyRange};
use nodenomad_model::jobs::data_job::{OnConflict, RestoreChoice};

use super::key_args::KeyArgs;
use crate::output::failure::Failure;

pub const PER_KEY_HINT: &str = "the same command with --on-conflict overwrite, which restores all other keys";

#[derive(Debug, Default, clap::Args)]
pub struct RestoreArgs {
    /// Accept an empty prefix, which selects the keys of all databases
    #[arg(long, requires = "prefix")]
    pub all: bool,

    /// Restore only this database; can be repeated
    #[arg(long, value_name = "N", conflicts_with = "prefix")]
    database: Vec<u8>,

    /// Restore only the keys from START and before END, each DATABASE:KEY or "end"; can be repeated
    #[arg(long, num_args = 2, value_names = ["START", "END"], conflicts_with = "prefix")]
    range: Vec<OsString>,

    /// Resolve each conflict for its own key, and restore all other keys; overrides --overwrite
    #[arg(long, value_name = "POLICY")]
    on_conflict: Option<Policy>,
}

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
enum Policy {
    /// Leave a changed key as it is
    Keep,
    /// Replace a changed key, unless a schema or a class refuses its old value
    Overwrite,
    /// Leave the key as it is, and write its old value to restored/KEY
    Rename,
}

impl RestoreArgs {
    pub fn policy(&self) -> OnConflict {
        match self.on_conflict {
            None => OnConflict::Unspecified,
            Some(Policy::Keep) => OnConflict::Keep,
            Some(Policy::Overwrite) => OnConflict::Overwrite,
            Some(Policy::Rename) => OnConflict::Rename,
        }
    }

    pub fn choice(&self, naming: &KeyArgs) -> Result<RestoreChoice, Failure> {
        let mut ranges = Vec::new();
        for number in &self.database {
            let unknown =
                || Failure::usage(format!("there is no database {number}")).hint("a number from 0 to 15");
            ranges.push(Database::new(*number).ok_or_else(unknown)?.range());
        }
        for pair in self.range.as_chunks::<2>().0 {
            let bounds = parse_bound(&naming.bytes(&pair[0])?).zip(parse_bound(&naming.bytes(&pair[1])?));
            let (start, end) = bounds.filter(|(start, end)| start < end).ok_or_else(|| {
                Failure::usage("invalid --range")
                    .because("each bound must be DATABASE:KEY or end, and the start must precede the end")
                    .hint("--range 0:/a 0:/b, or --range 0:/a end")
            })?;
            ranges.push(KeyRange::new(start, Some(end)));
        }
        Ok(RestoreChoice::new(&ranges, self.policy()))
    }
}

/// Refuses an empty `--prefix` without `--all`. `participle` says what happens to the keys.
pub fn check_prefix(prefix: Option<&OsString>, all: bool, participle: &str) -> Result<(), Failure> {
    if prefix.is_some_and(|prefix| prefix.is_empty()) && !all {
        return Err(Failure::usage(format!("the prefix is empty, so all keys would be {participle}"))
            .because("an unset shell variable expands to an empty prefix")
            .hint("add --all to select the keys of all databases"));
    }
    Ok(())
}

fn parse_bound(text: &[u8]) -> Option<Key> {
    if text == b"end" {
        return Some(Key::FIRST_HIDDEN);
    }
    let colon = text.iter().position(|byte| *byte == b':')?;
    let database = Database::new(std::str::from_utf8(&text[..colon]).ok()?.parse().ok()?)?;
    Key::from_internal(database.range().start.sibling(&text[colon + 1..]).to_bytes()).ok()
}
