//! The requests of the key tree, and their responses. An error is a message for the user.

use bytes::Bytes;
use nodenomad_admin::sizes::Sizes;
use nodenomad_model::clock::time::Timestamp;
use nodenomad_view::browse::folder::Entry;

/// Requests the entries of a folder on both sides of a position.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WindowRequest {
    pub folder: Bytes,
    pub anchor: Position,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Position {
    #[default]
    First,
    /// The first entry whose name is not below this one.
    At(Bytes),
    Last,
}

/// Consecutive entries of a folder.
#[derive(Clone, Debug, Default)]
pub struct Window {
    pub entries: Vec<Entry>,
    pub has_earlier: bool,
    pub has_later: bool,
    pub now_ms: u64,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ContentRequest {
    pub key: Bytes,
    /// `None` selects the latest version.
    pub at: Option<Timestamp>,
    /// Selects the page of a collection.
    pub cursor: u64,
}

/// One version of a key.
#[derive(Clone, Debug, Default)]
pub struct Content {
    /// The type and the size.
    pub summary: String,
    pub stamp: Timestamp,
    pub lines: Vec<String>,
    /// `None` for a collection.
    pub value: Option<Bytes>,
    /// The cursor of a collection's next page.
    pub next: Option<u64>,
}

/// Requests a compare-and-set.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SaveRequest {
    pub key: Bytes,
    /// `None` if the key must be absent.
    pub expected: Option<Bytes>,
    pub text: Bytes,
}

#[derive(Clone, Debug)]
pub enum SaveOutcome {
    Saved,
    /// The key now has this value, or is absent.
    Conflict(Option<Bytes>),
    Failed(String),
}

/// A response.
#[derive(Clone, Debug)]
pub enum Update {
    Window(WindowRequest, Result<Window, String>),
    Content(ContentRequest, Result<Content, String>),
    /// The sizes below a prefix.
    Sizes(Bytes, Result<Sizes, String>),
    Save(SaveOutcome),
}
