//! Sends the requests of the key tree. At most one request of each kind is in progress.

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::try_join;
use nodenomad_admin::sizes::{self, DELIMITERS_DEFAULT};
use nodenomad_client::types::ReadSource;
use nodenomad_client::{Cas, Client, Error};
use nodenomad_model::data::key::Key;
use nodenomad_model::data::row::RowKind;
use nodenomad_view::browse::folder::{self, FolderQuery, Listing};
use nodenomad_view::browse::{content, text};
use nodenomad_view::{escape, humanize};
use tokio::time::sleep;

use super::requests::{
    Content, ContentRequest, Position, SaveOutcome, SaveRequest, Update, Window, WindowRequest,
};
use super::state::KeyTree;
use crate::slot::Slot;

const REFRESH_INTERVAL: Duration = Duration::from_secs(1);
/// The interval after an error, and for a full window of folders, each of which can cost a request.
const SLOW_REFRESH_INTERVAL: Duration = Duration::from_secs(5);
/// Measuring costs the nodes much more than a listing.
const SIZES_INTERVAL: Duration = Duration::from_secs(30);
const RANKED_MAX: usize = 500;
/// After this time without a response, the list is marked as stale.
const LIST_TIMEOUT: Duration = Duration::from_secs(3);
/// How many characters of each part of an element are shown.
const ELEMENT_COLUMNS: usize = 1000;

pub struct Loader {
    client: Client,
    /// The request has the delay before it is sent.
    window: Slot<(WindowRequest, Duration), Update>,
    content: Slot<ContentRequest, Update>,
    sizes: Slot<(Bytes, Duration), Update>,
    save: Slot<SaveRequest, Update>,
}

impl Loader {
    pub fn new(client: Client) -> Loader {
        Loader {
            client,
            window: Slot::empty(),
            content: Slot::empty(),
            sizes: Slot::empty(),
            save: Slot::empty(),
        }
    }

    /// Starts the requests that the tree needs, and cancels the others. A hidden tree only finishes its write.
    pub fn sync(&mut self, tree: &mut KeyTree, is_visible: bool) {
        if !is_visible {
            // The window and the sizes are read again as soon as the user returns.
            tree.status = None;
            tree.ranking.sizes = None;
        }
        let has_only_folders = tree.window.has_later && tree.window.entries.iter().all(|it| it.is_folder());
        let delay = match tree.status {
            None => Duration::ZERO,
            Some(Ok(())) if !has_only_folders => REFRESH_INTERVAL,
            Some(_) => SLOW_REFRESH_INTERVAL,
        };
        let client = self.client.clone();
        let wanted = is_visible.then(|| (tree.request.clone(), delay));
        self.window.sync(wanted.as_ref(), |(request, delay)| async move {
            sleep(delay).await;
            let window = read_window(&client.with_timeout(LIST_TIMEOUT), &request).await;
            Update::Window(request, window.map_err(|error| describe(&error)))
        });
        let client = self.client.clone();
        self.content.sync(tree.content_request().filter(|_| is_visible), |request| async move {
            let content = read_content(&client, &request).await;
            Update::Content(request, content)
        });
        let delay = match tree.ranking.sizes {
            None => Duration::ZERO,
            Some(Ok(_)) => SIZES_INTERVAL,
            Some(Err(_)) => SLOW_REFRESH_INTERVAL,
        };
        let client = self.client.clone();
        let wanted = is_visible.then(|| (tree.ranked_prefix(), delay));
        self.sizes.sync(wanted.as_ref(), |(prefix, delay)| async move {
            sleep(delay).await;
            let measured = sizes::measure(&client, &prefix, &DELIMITERS_DEFAULT.into(), RANKED_MAX).await;
            let describe = |error: nodenomad_admin::Error| escape::short(error.to_string().as_bytes(), 300);
            Update::Sizes(prefix, measured.map(|outcome| outcome.result).map_err(describe))
        });
        let client = self.client.clone();
        self.save.sync(tree.save_request(), |SaveRequest { key, expected, text }| async move {
            Update::Save(match client.replace_value(&key, expected, text).await {
                Ok(Cas::Done { .. }) => SaveOutcome::Saved,
                Ok(Cas::Failed { found }) => SaveOutcome::Conflict(found.map(|found| found.value)),
                Err(error) => SaveOutcome::Failed(describe(&error)),
            })
        });
    }

    /// Waits for the next response. This method is cancel-safe.
    pub async fn next(&mut self) -> Update {
        tokio::select! {
            biased;
            update = self.save.response() => update,
            update = self.window.response() => update,
            update = self.content.response() => update,
            update = self.sizes.response() => update,
        }
    }
}

async fn read_window(client: &Client, request: &WindowRequest) -> Result<Window, Error> {
    // Each refresh needs the current permissions, and the cluster time for the TTLs.
    let catalog = Some(folder::catalog(client, folder::CATALOG_TIMEOUT).await);
    let query = FolderQuery { catalog, ..FolderQuery::new(&request.folder) };
    let side = |reverse| read_side(client, &request.anchor, FolderQuery { reverse, ..query.clone() });
    let (earlier, later) = try_join(side(true), side(false)).await?;
    Ok(Window {
        has_earlier: earlier.next.is_some(),
        has_later: later.next.is_some(),
        now_ms: earlier.now_ms.max(later.now_ms),
        entries: [earlier.entries, later.entries].concat(),
    })
}

async fn read_side(client: &Client, anchor: &Position, query: FolderQuery) -> Result<Listing, Error> {
    let start = match (anchor, query.reverse) {
        (Position::First, true) | (Position::Last, false) => return Ok(Listing::default()),
        (Position::At(name), _) => Some(Key::FIRST_USER.sibling(name)),
        _ => None,
    };
    folder::list(client, &FolderQuery { start, ..query }).await
}

async fn read_content(client: &Client, request: &ContentRequest) -> Result<Content, String> {
    let key = Key::FIRST_USER.sibling(&request.key);
    if request.at.is_some() && client.is_in_memory(&key) {
        return Err("The memory tier keeps no earlier versions.".to_owned());
    }
    let source = request.at.map_or(ReadSource::Latest, ReadSource::Snapshot);
    let found = content::peek(client, &key, source, request.cursor).await.map_err(|error| match error {
        Error::TooOld(_) => "No earlier version is retained; see the setting retention_ms.".to_owned(),
        error => format!("Cannot read the key: {}", describe(&error)),
    })?;
    let absent =
        if request.at.is_some() { "The key did not exist at that time." } else { "The key is absent." };
    let row = found.row.ok_or(absent)?;
    let stamp = row.value.stamp;
    if row.kind == RowKind::Value {
        let value = row.value.value;
        let summary = humanize::size(value.len() as u64);
        return Ok(Content {
            summary,
            stamp,
            lines: text::value_lines(&value),
            value: Some(value),
            next: None,
        });
    }
    Ok(Content {
        summary: humanize::counted(found.elements.length, "item", "items"),
        stamp,
        lines: found.elements.selected.iter().map(|it| text::element_line(it, ELEMENT_COLUMNS)).collect(),
        value: None,
        next: found.elements.next,
    })
}

/// The cause is escaped, because it can quote keys and values.
fn describe(error: &Error) -> String {
    escape::short(format!("{error} ({})", error.cause()).as_bytes(), 300)
}
