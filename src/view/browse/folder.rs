//! Lists the keys and subfolders of a prefix in database 0, as far as the user is allowed to read them.
//!
//! A node refuses a scan that leaves the user's permissions. The listing therefore scans only the readable prefixes,
//! and derives the folders that lead to them from their names. With `read:/shop/orders/`, `/` contains only `/shop/`.
//! Pages do not form a snapshot, and no read counts as a use of a key.

use std::time::Duration;

use bytes::Bytes;
use nodenomad_client::{Client, Error, Row};
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::collection::Kind;
use nodenomad_model::data::key::{Database, Key, KeyRange};
use nodenomad_net::wire::{CatalogReply, CatalogRequest};
use tokio::time::{Instant, timeout};

use super::content::type_name;
use super::page::{Folders, PageQuery, Projection, advance};
use super::sizes;

/// After this time, a page of large folders ends early.
const PAGE_TIME: Duration = Duration::from_millis(100);
/// How long a listing waits for the meta leader. A readable prefix can be listed without it.
pub const CATALOG_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Clone, Debug)]
pub struct FolderQuery {
    /// Can end within the name of a folder or key.
    pub prefix: Bytes,
    /// If it is empty, keys are not grouped.
    pub delimiter: Bytes,
    /// Where the page starts, such as the `next` of the previous page.
    pub start: Option<Key>,
    /// Selects the entries just below `start`, or the last ones.
    pub reverse: bool,
    pub limit: u64,
    /// How many bytes of values the listing can read to find their sizes.
    pub size_budget: u64,
    /// The result of [`catalog`], if the caller has read it.
    pub catalog: Option<CatalogReply>,
}

/// One page of a folder.
#[derive(Clone, Debug, Default)]
pub struct Listing {
    /// In ascending order, also for a reverse query.
    pub entries: Vec<Entry>,
    /// `None` after the last page.
    pub next: Option<Key>,
    /// The cluster time, in milliseconds since 1970.
    pub now_ms: u64,
}

/// A key or a folder.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// The whole key, or the prefix of a folder with its delimiter.
    pub name: Bytes,
    pub kind: EntryKind,
    /// The timestamp of a key's last write.
    pub stamp: Option<Timestamp>,
    pub expires_at_ms: Option<u64>,
    /// The bytes of a value or the elements of a collection, if they were measured.
    pub size: Option<u64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EntryKind {
    Folder,
    Value,
    /// `None` is a type that a later release has written.
    Collection(Option<Kind>),
}

impl FolderQuery {
    /// Selects the first 100 entries, without sizes.
    pub fn new(prefix: &[u8]) -> FolderQuery {
        let prefix = Bytes::copy_from_slice(prefix);
        let delimiter = Bytes::from_static(b"/");
        FolderQuery {
            prefix,
            delimiter,
            start: None,
            reverse: false,
            limit: 100,
            size_budget: 0,
            catalog: None,
        }
    }

    /// The keys that earlier pages have not covered.
    fn unread(&self) -> KeyRange {
        match self.start.clone() {
            Some(start) if !self.reverse => KeyRange::new(start, None),
            end => KeyRange::new(Key::FIRST_USER, end),
        }
    }

    fn continuation(&self, rest: KeyRange) -> Option<Key> {
        if self.reverse { rest.end } else { Some(rest.start) }
    }

    /// The prefixes to list, in scan order. Unless the permissions divide the folder, the nodes decide on all of it.
    fn parts(&self, mut readable: Vec<Bytes>) -> Vec<Bytes> {
        readable.retain(|prefix| prefix.starts_with(&self.prefix));
        if self.reverse {
            readable.reverse();
        }
        if readable.is_empty() { vec![self.prefix.clone()] } else { readable }
    }
}

impl Entry {
    pub fn folder(name: Bytes) -> Entry {
        Entry { name, kind: EntryKind::Folder, stamp: None, expires_at_ms: None, size: None }
    }

    fn key(size: Option<u64>, row: Row) -> Entry {
        let kind = match row.value.is_empty() {
            true => EntryKind::Value,
            false => EntryKind::Collection(Kind::from_head(&row.value)),
        };
        Entry { name: row.key, kind, stamp: Some(row.stamp), expires_at_ms: row.expires_at_ms, size }
    }

    pub fn is_folder(&self) -> bool {
        self.kind == EntryKind::Folder
    }

    pub fn type_name(&self) -> &'static str {
        match self.kind {
            EntryKind::Folder => "folder",
            EntryKind::Value => "value",
            EntryKind::Collection(kind) => type_name(kind),
        }
    }
}

/// Reads one page.
///
/// # Errors
/// [`Error::Forbidden`] if the user cannot read any key with the prefix. If the meta leader does not report the
/// readable prefixes in time, the user must be allowed to read all keys with the prefix.
pub async fn list(client: &Client, query: &FolderQuery) -> Result<Listing, Error> {
    let deadline = Some(Instant::now() + PAGE_TIME);
    let CatalogReply { at, readable_prefixes, .. } = match &query.catalog {
        Some(known) => known.clone(),
        None => catalog(client, CATALOG_TIMEOUT).await,
    };
    let mut listing = Listing { now_ms: client.seen().max(Timestamp(at)).ms(), ..Listing::default() };
    let folders = (!query.delimiter.is_empty())
        .then(|| Folders { prefix_bytes: query.prefix.len(), delimiter: query.delimiter.clone() });
    let mut unread = query.unread();
    let mut budget = query.size_budget;
    for part in query.parts(readable_prefixes) {
        let folder = folders.as_ref().and_then(|folders| folders.folder_of(&part));
        let range = Database::default().with_prefix(folder.unwrap_or(&part[..]))?.intersection(&unread);
        if range.is_empty() {
            continue;
        }
        let limit = query.limit - listing.entries.len() as u64;
        if limit == 0 {
            listing.next = query.continuation(range);
            break;
        }
        advance(&mut unread, range.clone(), query.reverse);
        if let Some(folder) = folder {
            listing.entries.push(Entry::folder(Bytes::copy_from_slice(folder)));
            continue;
        }
        let scan = PageQuery {
            range,
            at: None,
            reverse: query.reverse,
            projection: Projection::Types,
            folders: folders.clone(),
            limit,
            deadline,
        };
        let mut page = scan.read(client, |_| Ok(())).await?;
        if query.reverse {
            page.rows.reverse();
            page.folders.reverse();
        }
        let sizes = sizes::measure(client, &page, listing.now_ms, &mut budget).await?;
        listing
            .entries
            .extend(page.rows.into_iter().map(|row| Entry::key(sizes.get(&row.key).copied(), row)));
        listing.entries.extend(page.folders.into_iter().map(Entry::folder));
        if let Some(rest) = page.rest {
            listing.next = query.continuation(rest);
            break;
        }
    }
    listing.entries.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(listing)
}

/// Reads the permissions in advance, because the audit log would record each refused scan.
pub async fn catalog(client: &Client, wait: Duration) -> CatalogReply {
    let request = CatalogRequest { guards_only: true, ..CatalogRequest::default() };
    timeout(wait, client.read_catalog(request)).await.ok().and_then(Result::ok).unwrap_or_default()
}
