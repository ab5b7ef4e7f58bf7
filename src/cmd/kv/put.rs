//! `nomad kv put`: writes a value.

use std::ffi::{OsStr, OsString};
use std::io::Read;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use nodenomad_client::types::Register;
use nodenomad_client::{Cas, PutOptions};
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::VALUE_MAX_BYTES;
use nodenomad_view::escape::{self, AsText, JsonKey};
use serde::Serialize;

use crate::cluster::global::Global;
use crate::cluster::session;
use crate::input::key_args::KeyArgs;
use crate::input::path_arg::path_parser;
use crate::kv::write_state::{ResultKind, SeenArg, report};
use crate::output::exit::Exit;
use crate::output::failure::{CommandResult, Failure, OrFail};
use crate::output::format;

/// Write a value
///
/// If the value begins with a dash, put it after `--`: nomad kv put KEY -- -1
#[derive(Debug, clap::Args)]
pub struct Put {
    /// Key to write
    key: OsString,

    #[command(flatten)]
    naming: KeyArgs,

    /// Value to write; `-` reads it from stdin
    #[arg(required_unless_present = "file", conflicts_with = "file", allow_negative_numbers = true)]
    value: Option<OsString>,

    /// Read the value from a file
    #[arg(long, value_name = "FILE", value_parser = path_parser())]
    file: Option<PathBuf>,

    /// Time to live, such as 30m or 12h. By default, the key never expires
    #[arg(long, value_parser = format::parse_duration)]
    ttl: Option<Duration>,

    #[command(flatten)]
    seen: SeenArg,
}

#[derive(Serialize)]
struct PutOutput {
    #[serde(flatten)]
    key: JsonKey,
    ts: Timestamp,
    ts_text: AsText<Timestamp>,
}

impl Put {
    pub async fn run(self, global: &Global) -> CommandResult {
        let ui = global.ui();
        let key = self.naming.key(&self.key)?;
        let value = match &self.file {
            Some(file) => from_file(file)?,
            None => value_from_arg(&self.value.unwrap_or_default())?,
        };
        let client = session::connect(global).await?;
        let seen = self.seen.for_key(&client, &key)?;
        if client.has_available_writes(&key) {
            let register = self.ttl.into_iter().fold(client.register(&key).seen(seen), Register::ttl);
            let state =
                register.put(value).await.or_fail(|| format!("cannot write {}", escape::short(&key, 60)))?;
            return report(&ui, &key, state, ResultKind::None);
        }
        let written = client.put_with(&key, value, &PutOptions { ttl: self.ttl, condition: None }).await;
        let written = written.or_fail(|| format!("cannot write {}", escape::short(&key, 60)))?;
        let Cas::Done { stamp: ts } = written else {
            unreachable!("an unconditional put cannot fail a condition")
        };
        ui.after_write().show_json(&PutOutput { key: JsonKey::new(&key), ts, ts_text: AsText(ts) })?;
        Ok(Exit::Done)
    }
}

/// Returns the value given as an argument, or reads stdin if the argument is `-`.
pub fn value_from_arg(value: &OsStr) -> Result<Bytes, Failure> {
    match value.as_bytes() {
        b"-" => crate::output::stdio::interruptible(|| read_bounded(std::io::stdin().lock(), "stdin")),
        bytes => Ok(Bytes::copy_from_slice(bytes)),
    }
}

fn from_file(path: &Path) -> Result<Bytes, Failure> {
    let shown = path.display().to_string();
    let file = std::fs::File::open(path).or_fail(|| format!("cannot read {shown}"))?;
    crate::output::stdio::interruptible(|| read_bounded(file, &shown))
}

/// Reads a value, and fails as soon as it exceeds the maximum value size.
fn read_bounded(source: impl Read, name: &str) -> Result<Bytes, Failure> {
    let mut value = Vec::new();
    let read = source.take(VALUE_MAX_BYTES as u64 + 1).read_to_end(&mut value);
    read.or_fail(|| format!("cannot read {name}"))?;
    match value.len() > VALUE_MAX_BYTES {
        true => Err(Failure::usage(format!("{name} is too large for a value"))
            .because(format!("the maximum value size is {}", format::size(VALUE_MAX_BYTES as u64)))
            .hint("split the value across several keys")),
        false => Ok(value.into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endless_input_is_cut_off() {
        let failure = read_bounded(std::io::repeat(b'x'), "stdin").unwrap_err();
        assert_eq!(failure.exit, Exit::Usage);
        assert_eq!(read_bounded(&b"abc"[..], "stdin").unwrap(), Bytes::from_static(b"abc"));
    }
}
