//! `nomad set`, `nomad map` and `nomad list`: the collections of [`nodenomad_client::types`].
//!
//! Each write is atomic, and prints its result as [`crate::kv::write_state`] describes.

use std::ffi::OsString;

use bytes::Bytes;
use nodenomad_client::types::Observed;
use nodenomad_client::{Client, Error, WriteState};
use nodenomad_model::clock::time::Timestamp;
use nodenomad_view::escape::{self, AsText, JsonKey};
use serde::Serialize;

use crate::cluster::global::Global;
use crate::cluster::session;
use crate::input::key_args::KeyArgs;
use crate::kv::elements::json_field;
use crate::kv::write_state::{ResultKind, SeenArg, note_local_read, report};
use crate::output::exit::Exit;
use crate::output::failure::{CommandResult, Failure, OrFail};
use crate::output::ui::{Format, Ui};

/// Add, remove and list the members of a set
///
/// Redis clients see the same sets. With writes=available, an addition wins over a concurrent
/// removal, and a write that is not committed in time prints `accepted` instead of its result.
#[derive(Debug, clap::Subcommand)]
pub enum Set {
    /// Add members, and print how many are new
    Add(Elements),
    /// Remove members, and print how many were removed
    Rem(Elements),
    /// Check for a member; the exit code is 1 if it is absent
    #[command(add = crate::input::effect::ReadOnly)]
    Has {
        #[command(flatten)]
        read: Read,
        /// Member to look for
        #[arg(allow_negative_numbers = true)]
        member: OsString,
    },
    /// List the members
    Ls(Read),
}

/// Write and list the fields of a map
///
/// Redis clients see a map as a hash. With writes=available, each field merges separately, and a
/// write that is not committed in time prints `accepted` instead of its result.
#[derive(Debug, clap::Subcommand)]
pub enum Map {
    /// Set fields, given as FIELD VALUE pairs, and print how many are new
    Put(Elements),
    /// Add to the counter in a field, and print the sum
    Incr {
        #[command(flatten)]
        key: KeyArg,
        /// Field of the counter
        field: OsString,
        /// Amount to add; negative to subtract
        #[arg(default_value_t = 1, value_name = "N", allow_negative_numbers = true)]
        by: i64,
    },
    /// Delete fields, and print how many were deleted
    Del(Elements),
    /// Turn flags on (fields with the value 1), and print how many were off
    On(Elements),
    /// Turn flags off unless they are turned on concurrently, and print how many were on
    Off(Elements),
    /// List the fields and their values
    Ls(Read),
}

/// Append to a list, and print its items
///
/// Redis clients see the same lists. With writes=available, items are added when they are
/// delivered, and a write that is not committed in time prints `accepted` instead of its result.
#[derive(Debug, clap::Subcommand)]
pub enum List {
    /// Append items, and print the length of the list
    Push {
        #[command(flatten)]
        key: KeyArg,
        /// Items to add
        #[arg(required = true, value_name = "ITEM", allow_negative_numbers = true)]
        items: Vec<OsString>,
        /// Add the items to the front, one after the other
        #[arg(long)]
        front: bool,
    },
    /// List the items in order
    Ls(Read),
}

#[derive(Debug, clap::Args)]
pub struct KeyArg {
    /// Key of the collection
    key: OsString,

    #[command(flatten)]
    naming: KeyArgs,
}

#[derive(Debug, clap::Args)]
pub struct Elements {
    #[command(flatten)]
    key: KeyArg,

    /// Members of a set, or fields of a map
    #[arg(required = true, value_name = "ELEMENT", allow_negative_numbers = true)]
    elements: Vec<OsString>,

    #[command(flatten)]
    seen: SeenArg,
}

#[derive(Debug, clap::Args)]
pub struct Read {
    #[command(flatten)]
    key: KeyArg,

    /// Read one node's replica and its undelivered writes, which needs no quorum and may be out of date
    #[arg(long)]
    local: bool,
}

/// The key of a command, and the client for it.
struct Connected {
    ui: Ui,
    client: Client,
    key: Bytes,
}

#[derive(Serialize)]
struct ReadOutput<T> {
    #[serde(flatten)]
    key: JsonKey,
    #[serde(flatten)]
    content: T,
    seen_text: AsText<Timestamp>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pending_writes: Option<u64>,
}

impl Set {
    pub async fn run(self, global: &Global) -> CommandResult {
        let is_add = matches!(self, Set::Add(_));
        match self {
            Set::Add(write) | Set::Rem(write) => {
                let (to, members, seen) = write.connect(global).await?;
                let set = to.client.set(&to.key).seen(seen);
                to.report(if is_add { set.add_all(members).await } else { set.remove_all(members).await })
            }
            Set::Has { read, member } => {
                let (member, to) = (read.key.naming.bytes(&member)?, read.key.connect(global).await?);
                let set = to.client.set(&to.key);
                let found =
                    to.check_read(if read.local { set.local() } else { set }.contains(&member).await)?;
                let text = || found.value.to_string();
                to.ui.show(&to.output(&found, serde_json::json!({ "has": found.value })), text, text)?;
                Ok(if found.value { Exit::Done } else { Exit::No })
            }
            Set::Ls(read) => {
                let to = read.key.connect(global).await?;
                let set = to.client.set(&to.key);
                let found = to.check_read(if read.local { set.local() } else { set }.members().await)?;
                to.print(
                    &found,
                    "members",
                    &["member"],
                    found.value.iter().map(|member| vec![member]).collect(),
                )
            }
        }
    }
}

impl Map {
    pub async fn run(self, global: &Global) -> CommandResult {
        match &self {
            Map::Put(write) if !write.elements.len().is_multiple_of(2) => {
                Err(Failure::usage("the last field has no value")
                    .hint("nomad map put KEY FIELD VALUE [FIELD VALUE ...]"))
            }
            Map::Put(write) | Map::Del(write) | Map::On(write) | Map::Off(write) => {
                let (to, items, seen) = write.connect(global).await?;
                let map = to.client.hash_map(&to.key).seen(seen);
                to.report(match &self {
                    Map::Del(_) => map.remove(items).await,
                    Map::On(_) => map.turn_on(items).await,
                    Map::Off(_) => map.turn_off(items).await,
                    _ => {
                        let fields = items.chunks(2).map(|pair| (pair[0].clone(), pair[1].clone())).collect();
                        map.put_all(fields).await
                    }
                })
            }
            Map::Incr { key, field, by } => {
                let (field, to) = (key.naming.bytes(field)?.into_owned(), key.connect(global).await?);
                to.report(to.client.hash_map(&to.key).incr(field, *by).await)
            }
            Map::Ls(read) => {
                let to = read.key.connect(global).await?;
                let map = to.client.hash_map(&to.key);
                let found = to.check_read(if read.local { map.local() } else { map }.fields().await)?;
                let rows = found.value.iter().map(|(field, value)| vec![field, value]).collect();
                to.print(&found, "fields", &["field", "value"], rows)
            }
        }
    }
}

impl List {
    pub async fn run(self, global: &Global) -> CommandResult {
        match self {
            List::Push { key, items, front } => {
                let (items, to) = (key.elements(&items)?, key.connect(global).await?);
                let list = to.client.list(&to.key);
                to.report(if front { list.push_front(items).await } else { list.push_all(items).await })
            }
            List::Ls(read) => {
                let to = read.key.connect(global).await?;
                let list = to.client.list(&to.key);
                let found =
                    to.check_read(if read.local { list.local() } else { list }.range(0..u64::MAX).await)?;
                to.print(&found, "items", &["item"], found.value.iter().map(|item| vec![item]).collect())
            }
        }
    }
}

impl KeyArg {
    async fn connect(&self, global: &Global) -> Result<Connected, Failure> {
        let key = self.naming.key(&self.key)?;
        Ok(Connected { ui: global.ui(), client: session::connect(global).await?, key })
    }

    fn elements(&self, args: &[OsString]) -> Result<Vec<Bytes>, Failure> {
        args.iter().map(|arg| Ok(Bytes::from(self.naming.bytes(arg)?.into_owned()))).collect()
    }
}

impl Elements {
    async fn connect(&self, global: &Global) -> Result<(Connected, Vec<Bytes>, Timestamp), Failure> {
        let (elements, to) = (self.key.elements(&self.elements)?, self.key.connect(global).await?);
        let seen = self.seen.for_key(&to.client, &to.key)?;
        Ok((to, elements, seen))
    }
}

impl Connected {
    fn report(&self, result: Result<WriteState, Error>) -> CommandResult {
        let state = result.or_fail(|| format!("cannot write {}", escape::short(&self.key, 60)))?;
        report(&self.ui, &self.key, state, ResultKind::Number)
    }

    fn check_read<T>(&self, result: Result<Observed<T>, Error>) -> Result<Observed<T>, Failure> {
        let may_read_locally = result.as_ref().is_err_and(Error::retryable);
        let found = result.or_fail(|| format!("cannot read {}", escape::short(&self.key, 60))).map_err(
            |failure| {
                if may_read_locally {
                    failure.hint("rerun with --local, which needs no quorum")
                } else {
                    failure
                }
            },
        )?;
        note_local_read(&self.ui, found.pending);
        Ok(found)
    }

    fn output<T, C>(&self, found: &Observed<T>, content: C) -> ReadOutput<C> {
        let (key, seen_text) = (JsonKey::new(&self.key), AsText(found.seen));
        ReadOutput { key, content, seen_text, pending_writes: found.pending }
    }

    /// Prints one line per row, with tabs between the columns. JSON has the rows in the array `name`.
    fn print<T>(
        &self,
        found: &Observed<T>,
        name: &str,
        columns: &[&str],
        rows: Vec<Vec<&Bytes>>,
    ) -> CommandResult {
        if self.ui.is_json() {
            let object = |row: &Vec<&Bytes>| {
                columns.iter().zip(row).map(|(name, cell)| json_field(name, cell)).collect()
            };
            let objects: Vec<serde_json::Map<_, _>> = rows.iter().map(object).collect();
            self.ui.show_json(&self.output(found, serde_json::json!({ name: objects })))?;
            return Ok(Exit::Done);
        }
        let (is_raw, mut out) = (self.ui.format() == Some(Format::Raw), self.ui.out());
        for row in rows {
            let cells: Vec<Vec<u8>> = row
                .iter()
                .map(|cell| if is_raw { cell.to_vec() } else { escape::cell(cell).into_bytes() })
                .collect();
            out.write(&cells.join(&b'\t'))?;
            out.write(b"\n")?;
        }
        out.flush()?;
        Ok(Exit::Done)
    }
}
