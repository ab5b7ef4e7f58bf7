//! Finds what fills the disks: the largest folders below a prefix, the indexes of its schemas, and the rest of each disk.
//!
//! Only the prefixes that the user is allowed to read are measured, so the size of a folder includes no other key. The
//! result is not a snapshot.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use bytes::Bytes;
use futures_util::future::join;
use futures_util::{StreamExt, stream};
use nodenomad_client::Client;
use nodenomad_model::data::key::{Database, KeyRange};
use nodenomad_model::id::NodeId;
use nodenomad_model::metadata::access::Verb;
use nodenomad_model::version::ClusterVersion;
use nodenomad_net::wire::{DiskUse, Size};
use nodenomad_view::browse::folder;
use nodenomad_view::{escape, humanize};

use super::error::{Error, ErrorKind};
use super::members::{self, MEMBER_TIMEOUT};
use super::outcome::Outcome;
use super::upgrade;

const SIZES_SINCE: ClusterVersion = ClusterVersion(6);
/// The separators of paths and of Redis keys.
pub const DELIMITERS_DEFAULT: &str = "/:";
const RANGES_AT_ONCE: usize = 16;

#[derive(Clone, Debug, Default)]
pub struct Sizes {
    /// Largest first, and then [`Kind::Other`].
    pub entries: Vec<Entry>,
    pub total: Size,
    /// Empty for a prefix, and without the permission `monitor`.
    pub disks: Vec<(NodeId, DiskUse)>,
}

#[derive(Clone, Debug)]
pub struct Entry {
    pub kind: Kind,
    pub name: Bytes,
    pub size: Size,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    Folder,
    /// A value, or a collection with its pages.
    Key,
    /// The indexes of the named schema. Their entries do not count as keys.
    Indexes,
    /// One of the databases 1 to 15, by its number.
    Database,
    /// All that is not listed.
    Other,
}

impl Kind {
    pub fn name(self) -> &'static str {
        ["folder", "key", "indexes", "database", "other"][self as usize]
    }
}

impl Entry {
    /// The name for a terminal.
    pub fn label(&self) -> String {
        let name = escape::cell(&self.name);
        match self.kind {
            Kind::Folder | Kind::Key => name,
            Kind::Indexes => format!("(indexes of {name})"),
            Kind::Database => format!("(database {name})"),
            Kind::Other => "(other keys)".to_owned(),
        }
    }
}

/// Formats the bytes and the keys of a size. An estimate starts with `~`.
pub fn figures(size: Size) -> [String; 2] {
    match size.is_estimate {
        true => [humanize::size(size.bytes), humanize::short_count(size.keys)].map(|text| format!("~{text}")),
        false => [humanize::size(size.bytes), humanize::count(size.keys)],
    }
}

/// One sentence for each holder of history on a disk, with the command that shows more.
pub fn holders((node, disk): &(NodeId, DiskUse)) -> impl Iterator<Item = String> {
    disk.held.iter().map(move |held| {
        let (size, holder) = (humanize::size(held.bytes), escape::cell(held.holder.as_bytes()));
        let command = if holder == "backup" { "status".to_owned() } else { format!("{holder} ls") };
        format!("{node} keeps {size} of history for a {holder}; see nomad {command}")
    })
}

/// Lists the `limit` largest folders and keys below `prefix`. Each byte of `delimiters` ends the name of a folder.
pub async fn measure(
    client: &Client,
    prefix: &[u8],
    delimiters: &Bytes,
    limit: usize,
) -> Result<Outcome<Sizes>, Error> {
    const FAILED: &str = "cannot measure the keys";
    upgrade::require(client, SIZES_SINCE, FAILED).await?;
    let range_of = |prefix: &[u8]| {
        Database::default()
            .with_prefix(prefix)
            .map_err(|error| Error::new(ErrorKind::Invalid, FAILED).because(error))
    };
    // The meta shard must not delay the sizes of the other shards for long.
    let impatient = client.with_timeout(folder::CATALOG_TIMEOUT);
    let (catalog, schemas) =
        join(folder::catalog(client, folder::CATALOG_TIMEOUT), impatient.schemas()).await;
    // Unless the permissions divide the prefix, the nodes decide on all of it.
    let mut parts = catalog.readable_prefixes;
    parts.retain(|part| part.starts_with(prefix));
    if parts.is_empty() {
        parts.push(Bytes::copy_from_slice(prefix));
    }
    let (mut ranges, mut warnings) = (Vec::new(), Vec::new());
    for part in &parts {
        ranges.push((Kind::Other, Bytes::new(), range_of(part)?));
    }
    if ranges.iter().any(|(.., range)| !client.memory_prefixes(range).is_empty()) {
        warnings.push("keys in the memory tier are omitted; nomad class ls shows their size".to_owned());
    }
    for database in (1..Database::COUNT).filter_map(Database::new).filter(|_| parts[0].is_empty()) {
        ranges.push((Kind::Database, database.number().to_string().into(), database.range()));
    }
    match schemas {
        Err(error) => warnings.push(Error::cluster("cannot list the indexes", error).to_string()),
        Ok(schemas) => {
            for schema in
                schemas.iter().filter(|it| parts.iter().any(|part| it.record.prefix.starts_with(part)))
            {
                let name = Bytes::from(schema.record.name.clone());
                ranges.extend(
                    schema.maintained().map(|it| (Kind::Indexes, name.clone(), schema.index_of(it).all())),
                );
            }
        }
    }
    let (entries, disks) =
        join(sum(client, ranges, prefix.len(), delimiters), disks(client, prefix, &mut warnings)).await;
    let mut entries = match entries {
        // An operator who cannot read keys still needs the disks.
        Err(error @ nodenomad_client::Error::Forbidden(_)) if !disks.is_empty() => {
            warnings.push(Error::cluster(FAILED, error).to_string());
            Vec::new()
        }
        entries => entries.map_err(|error| Error::cluster(FAILED, error))?,
    };
    let total: Size = entries.iter().map(|entry| entry.size).sum();
    if entries.iter().any(|entry| entry.kind == Kind::Other && entry.size.is_estimate) {
        // Such keys are known only because they come first, and would pass for the largest.
        let small =
            entries.iter_mut().filter(|it| it.kind == Kind::Key && it.size.bytes < total.bytes / 1000);
        small.for_each(|entry| entry.kind = Kind::Other);
    }
    entries.sort_by_key(|entry| (entry.kind == Kind::Other, Reverse(entry.size.bytes)));
    let listed = entries.iter().filter(|entry| entry.kind != Kind::Other).count().min(limit);
    let size = entries.drain(listed..).map(|entry| entry.size).sum();
    entries.push(Entry { kind: Kind::Other, name: Bytes::new(), size });
    entries.retain(|entry| entry.size != Size::default());
    Ok(Outcome::new(String::new(), Sizes { entries, total, disks }).warn(warnings))
}

/// Adds up the responses of all shards. What they do not name belongs to the kind and the name of its range.
async fn sum(
    client: &Client,
    ranges: Vec<(Kind, Bytes, KeyRange)>,
    prefix_bytes: usize,
    delimiters: &Bytes,
) -> Result<Vec<Entry>, nodenomad_client::Error> {
    let mut sums: BTreeMap<(Kind, Bytes), Size> = BTreeMap::new();
    let requests = Vec::from_iter(ranges.into_iter().map(|(kind, name, range)| async move {
        let delimiters = if kind == Kind::Other { delimiters.clone() } else { Bytes::new() };
        (kind, name, client.sizes(range, prefix_bytes, &delimiters).await)
    }));
    let mut responses = stream::iter(requests).buffered(RANGES_AT_ONCE);
    while let Some((kind, name, replies)) = responses.next().await {
        for reply in replies? {
            let other = reply.other.unwrap_or_default();
            let keys = if kind == Kind::Indexes { 0 } else { other.keys };
            *sums.entry((kind, name.clone())).or_default() += Size { keys, ..other };
            for entry in reply.entries {
                let kind = if entry.is_folder { Kind::Folder } else { Kind::Key };
                *sums.entry((kind, entry.name)).or_default() += entry.size.unwrap_or_default();
            }
        }
    }
    let used = sums.into_iter().filter(|(_, size)| *size != Size::default());
    Ok(used.map(|((kind, name), size)| Entry { kind, name, size }).collect())
}

async fn disks(client: &Client, prefix: &[u8], warnings: &mut Vec<String>) -> Vec<(NodeId, DiskUse)> {
    let client = &client.with_timeout(MEMBER_TIMEOUT);
    // Checked in advance, because the audit log would record a refusal by each node.
    let is_refused = |checked| matches!(checked, Err(nodenomad_client::Error::Forbidden(_)));
    if !prefix.is_empty() || is_refused(client.require_permissions(&[Verb::Monitor], &KeyRange::user()).await)
    {
        return Vec::new();
    }
    let mut disks = Vec::new();
    let (request, add) = (|node| client.disk_use(node), |node, disk| disks.push((node, disk)));
    match members::ask_all("cannot measure the disks", client, request, add).await {
        Ok(missing) => warnings.extend(members::warnings("cannot measure the disk of", &missing)),
        Err(error) => warnings.push(error.to_string()),
    }
    disks
}
