//! The state of the key tree, and how key presses and responses change it.

use std::cell::Cell;

use bytes::Bytes;
use crossterm::event::{KeyCode, KeyEvent, KeyModifiers};
use nodenomad_admin::sizes::Kind;
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::{KEY_MAX_BYTES, SYSTEM_PREFIX};
use nodenomad_view::browse::folder::Entry;
use nodenomad_view::escape;

use super::edit::{Draft, Stage};
use super::ranking::Ranking;
use super::requests::{Content, ContentRequest, Position, SaveRequest, Update, Window, WindowRequest};
use crate::component::Reaction;

/// The window moves when the selection is this close to its edge.
const MARGIN_ROWS: usize = 24;
const PAGE_ROWS: isize = 16;
/// How many versions the user can step back.
pub(super) const VERSIONS_MAX: usize = 1000;

#[derive(Clone, Debug, Default)]
pub struct KeyTree {
    pub(super) request: WindowRequest,
    pub(super) window: Window,
    /// The outcome of the last response to `request`. After an error, `window` is stale.
    pub(super) status: Option<Result<(), String>>,
    selection: Position,
    has_navigated: bool,
    /// `None` unless a key is selected.
    pub(super) viewer: Option<Viewer>,
    /// The last height of the viewer. It stays while the next value is loading, so that the panes do not flicker.
    pub(super) viewer_height: Cell<usize>,
    pub(super) ranking: Ranking,
    /// The prefix that the user is typing.
    pub(super) input: Option<String>,
    draft: Option<Draft>,
}

/// The pane of the selected key.
#[derive(Clone, Debug, Default)]
pub(super) struct Viewer {
    pub request: ContentRequest,
    pub content: Option<Result<Content, String>>,
    is_current: bool,
    /// The `at` of each newer version that the user has stepped back from.
    pub newer: Vec<Option<Timestamp>>,
    /// Whether the pane fills the screen and gets the arrow keys.
    pub is_open: bool,
    /// The first visible line. Drawing limits it, because wrapping depends on the width.
    pub scroll: Cell<usize>,
}

impl Viewer {
    pub fn loaded(&self) -> Option<&Content> {
        self.content.as_ref()?.as_ref().ok()
    }

    fn show(&mut self, at: Option<Timestamp>, cursor: u64) {
        self.request.at = at;
        self.request.cursor = cursor;
        self.content = None;
        self.is_current = false;
        self.scroll.set(0);
    }

    fn handle_key(&mut self, code: KeyCode) -> Option<()> {
        match code {
            KeyCode::Char('[') if self.newer.len() < VERSIONS_MAX => {
                let at = self.loaded()?.stamp.previous();
                self.newer.push(self.request.at);
                self.show(Some(at), 0);
            }
            KeyCode::Char(']') => {
                let at = self.newer.pop()?;
                self.show(at, 0);
            }
            KeyCode::Char('n') => {
                let cursor = self.loaded()?.next.unwrap_or(0);
                self.show(self.request.at, cursor);
            }
            KeyCode::Enter | KeyCode::Right | KeyCode::Char('l') => self.is_open = true,
            _ if !self.is_open => return None,
            KeyCode::Esc | KeyCode::Left | KeyCode::Backspace | KeyCode::Char('h') => {
                self.is_open = false;
                self.scroll.set(0);
            }
            _ => self.scroll.set(self.scroll.get().saturating_add_signed(distance(code)?)),
        }
        Some(())
    }
}

impl KeyTree {
    pub fn handle_key(&mut self, key: KeyEvent) -> Reaction {
        if self.input.is_some() {
            return self.type_key(key);
        }
        if key.modifiers.intersects(KeyModifiers::CONTROL | KeyModifiers::ALT) {
            return Reaction::Ignored;
        }
        if let Some(reaction) = self.handle_draft_key(key.code) {
            return reaction;
        }
        if self.ranking.is_open {
            return self.handle_ranking_key(key.code);
        }
        if self.viewer.as_mut().and_then(|viewer| viewer.handle_key(key.code)).is_some() {
            return Reaction::Handled;
        }
        let folder = self.request.folder.clone();
        match (key.code, self.selected().map(|entry| entry.name.clone())) {
            (KeyCode::Char('/'), _) => self.input = Some(String::new()),
            (KeyCode::Char('o'), _) => self.ranking.is_open = true,
            (KeyCode::Char('e'), _) => return self.edit(),
            (KeyCode::Char('s'), Some(name)) => return Reaction::ShowShardOf(name.to_vec()),
            (KeyCode::Char('y'), Some(name)) => return Reaction::Copy(escape::cell(&name)),
            (KeyCode::Enter | KeyCode::Right | KeyCode::Char('l'), Some(name)) => {
                self.open(name, Position::First)
            }
            (KeyCode::Esc | KeyCode::Left | KeyCode::Backspace | KeyCode::Char('h'), _)
                if !folder.is_empty() =>
            {
                self.open(folder_of(&folder[..folder.len() - 1]), Position::At(folder));
            }
            (code, _) => match distance(code) {
                Some(isize::MIN) if self.window.has_earlier => self.open(folder, Position::First),
                Some(isize::MAX) if self.window.has_later => self.open(folder, Position::Last),
                Some(rows) => self.step(rows),
                None => return Reaction::Ignored,
            },
        }
        Reaction::Handled
    }

    fn handle_ranking_key(&mut self, code: KeyCode) -> Reaction {
        let folder = self.request.folder.clone();
        let selected =
            self.ranking.entries().get(self.ranking.row).map(|entry| (entry.kind, entry.name.clone()));
        match (code, selected) {
            (KeyCode::Char('y'), Some((Kind::Folder | Kind::Key, name))) => {
                return Reaction::Copy(escape::cell(&name));
            }
            (KeyCode::Enter | KeyCode::Right | KeyCode::Char('l'), Some((Kind::Folder, name))) => {
                self.open(name, Position::First)
            }
            (KeyCode::Enter | KeyCode::Right | KeyCode::Char('l'), Some((Kind::Key, name))) => {
                self.open(folder_of(&name), Position::At(name));
                self.ranking.is_open = false;
            }
            (KeyCode::Esc | KeyCode::Left | KeyCode::Backspace | KeyCode::Char('h'), _)
                if !self.ranked_prefix().is_empty() =>
            {
                self.open(folder_of(&folder[..folder.len() - 1]), Position::At(folder));
            }
            (KeyCode::Esc | KeyCode::Char('o' | '/'), _) => {
                self.ranking.is_open = false;
                self.input = (code == KeyCode::Char('/')).then(String::new);
            }
            _ => match distance(code) {
                Some(rows) => self.ranking.step(rows),
                None => return Reaction::Ignored,
            },
        }
        Reaction::Handled
    }

    /// The prefix to measure. The tree can open `/` by itself, which must not hide the other databases and the disks.
    pub(super) fn ranked_prefix(&self) -> Bytes {
        if self.request.folder == "/" { Bytes::new() } else { self.request.folder.clone() }
    }

    /// Appends to the prefix that the user is typing.
    pub fn paste(&mut self, text: &str) {
        if let Some(input) = &mut self.input {
            let capacity = KEY_MAX_BYTES.saturating_sub(input.len());
            input.extend(text.chars().filter(|c| !c.is_control()).take(capacity));
        }
    }

    pub fn apply(&mut self, update: Update) -> Reaction {
        match update {
            Update::Window(request, _) if request != self.request => {}
            Update::Window(_, Ok(window)) => self.set_window(window),
            Update::Window(_, Err(message)) => self.status = Some(Err(message)),
            Update::Content(request, content) => {
                if let Some(viewer) = self.viewer.as_mut().filter(|viewer| viewer.request == request) {
                    viewer.content = Some(content);
                    viewer.is_current = true;
                }
            }
            Update::Sizes(prefix, _) if prefix != self.ranked_prefix() => {}
            Update::Sizes(_, sizes) => {
                self.ranking.sizes = Some(sizes);
                self.ranking.step(0);
            }
            Update::Save(outcome) => {
                if let Some(viewer) = &mut self.viewer {
                    viewer.is_current = false;
                }
                return self.draft.as_mut().map_or(Reaction::Handled, |draft| draft.finish(outcome));
            }
        }
        Reaction::Handled
    }

    /// Takes the result of [`Reaction::Edit`].
    pub fn edited(&mut self, result: Result<Vec<u8>, String>) -> Reaction {
        match result {
            Ok(text) => self.draft.as_mut().map_or(Reaction::Handled, |draft| draft.edited(&text)),
            Err(message) => Reaction::Note(message),
        }
    }

    pub fn is_loading(&self) -> bool {
        self.status.is_none() || self.content_request().is_some() || self.ranking.sizes.is_none()
    }

    /// Describes an edit that would be lost when the monitor exits, with its text.
    pub fn unsaved_edit(&self) -> Option<String> {
        let SaveRequest { key, text, .. } = &self.changed_draft()?.request;
        Some(format!(
            "The cluster has not confirmed this edit of {}:\n{}",
            escape::cell(key),
            escape::value(text)
        ))
    }

    pub(super) fn changed_draft(&self) -> Option<&Draft> {
        self.draft.as_ref().filter(|draft| draft.stage != Stage::Unchanged)
    }

    pub(super) fn content_request(&self) -> Option<&ContentRequest> {
        self.viewer.as_ref().filter(|viewer| !viewer.is_current).map(|viewer| &viewer.request)
    }

    pub(super) fn save_request(&self) -> Option<&SaveRequest> {
        self.draft.as_ref().filter(|draft| draft.stage == Stage::Saving).map(|draft| &draft.request)
    }

    pub(super) fn selected_row(&self) -> Option<usize> {
        let last = self.window.entries.len().checked_sub(1)?;
        Some(match &self.selection {
            Position::First => 0,
            Position::At(name) => self.window.entries.partition_point(|entry| entry.name < *name).min(last),
            Position::Last => last,
        })
    }

    pub(super) fn selected(&self) -> Option<&Entry> {
        self.window.entries.get(self.selected_row()?)
    }

    fn open(&mut self, folder: Bytes, anchor: Position) {
        let (measured, ranking) = (self.ranked_prefix(), std::mem::take(&mut self.ranking));
        *self = KeyTree {
            selection: anchor.clone(),
            request: WindowRequest { folder, anchor },
            has_navigated: true,
            input: self.input.take(),
            draft: self.draft.take(),
            ..KeyTree::default()
        };
        let is_same = self.ranked_prefix() == measured;
        self.ranking =
            if is_same { ranking } else { Ranking { is_open: ranking.is_open, ..Ranking::default() } };
    }

    fn set_window(&mut self, window: Window) {
        let root = Bytes::from_static(b"/");
        if !self.has_navigated && window.entries == [Entry::folder(root.clone())] {
            return self.open(root, Position::First);
        }
        self.window = window;
        self.status = Some(Ok(()));
        self.step(0);
        let listed = self.selected().and_then(|entry| entry.stamp);
        if let Some(viewer) = self.viewer.as_mut().filter(|viewer| viewer.request.at.is_none()) {
            viewer.is_current &= viewer.loaded().map(|content| content.stamp) >= listed;
        }
    }

    /// Moves the selection, and makes the window and the viewer follow it.
    fn step(&mut self, rows: isize) {
        let Some(row) = self.selected_row() else {
            self.viewer = None;
            return;
        };
        let Window { entries, has_earlier, has_later, .. } = &self.window;
        let row = row.saturating_add_signed(rows).min(entries.len() - 1);
        let entry = &entries[row];
        self.selection = Position::At(entry.name.clone());
        let is_near_edge =
            (*has_earlier && row < MARGIN_ROWS) || (*has_later && row + MARGIN_ROWS >= entries.len());
        // A request in progress is kept, or a held key would cancel every request.
        if is_near_edge && self.status == Some(Ok(())) && self.request.anchor != self.selection {
            self.request.anchor = self.selection.clone();
            self.status = None;
        }
        if self.viewer.as_ref().is_none_or(|viewer| viewer.request.key != entry.name) {
            let request = ContentRequest { key: entry.name.clone(), ..ContentRequest::default() };
            self.viewer = (!entry.is_folder()).then(|| Viewer { request, ..Viewer::default() });
        }
    }

    fn type_key(&mut self, key: KeyEvent) -> Reaction {
        let is_control = key.modifiers.contains(KeyModifiers::CONTROL);
        match key.code {
            KeyCode::Enter => return self.jump().map_or_else(Reaction::Note, |()| Reaction::Handled),
            KeyCode::Esc => self.input = None,
            KeyCode::Backspace => {
                self.input.get_or_insert_default().pop();
            }
            KeyCode::Char('u') if is_control => self.input = Some(String::new()),
            KeyCode::Char(c) if !is_control => self.paste(&c.to_string()),
            _ => {}
        }
        Reaction::Handled
    }

    /// Goes to the typed prefix. Without a leading slash, it is relative to the folder.
    fn jump(&mut self) -> Result<(), String> {
        let mut name = escape::unescape(self.input.as_deref().unwrap_or_default())?;
        if !name.starts_with(b"/") {
            name = [&self.request.folder[..], &name[..]].concat();
        }
        if name.len() > KEY_MAX_BYTES || name.starts_with(SYSTEM_PREFIX) {
            return Err(format!("a key has at most {KEY_MAX_BYTES} bytes, and cannot start with _/"));
        }
        self.input = None;
        self.open(folder_of(&name), Position::At(name.into()));
        Ok(())
    }

    fn edit(&mut self) -> Reaction {
        let refuse = |reason: &str| Reaction::Note(reason.to_owned());
        let Some(viewer) = &self.viewer else { return refuse("select a key to edit") };
        match viewer.loaded().map(|content| content.value.clone()) {
            _ if viewer.request.at.is_some() => {
                refuse("an earlier version cannot be edited; ] shows the next one")
            }
            None => refuse("the value has not been loaded"),
            Some(None) => refuse("a collection cannot be edited; use :map, :set or :list"),
            Some(Some(value)) if str::from_utf8(&value).is_err() => refuse("a binary value cannot be edited"),
            Some(Some(value)) => {
                self.draft = Some(Draft::new(viewer.request.key.clone(), value.clone()));
                Reaction::Edit(value.to_vec())
            }
        }
    }

    /// A changed draft takes `e`, so that another edit cannot replace its text.
    fn handle_draft_key(&mut self, code: KeyCode) -> Option<Reaction> {
        let draft = self.draft.as_mut()?;
        match (&draft.stage, code) {
            (Stage::Saving, KeyCode::Char('e')) => {}
            (Stage::Unsaved(_), KeyCode::Char('e')) => {
                return Some(Reaction::Edit(draft.request.text.to_vec()));
            }
            (Stage::Unsaved(_), KeyCode::Char('w')) => draft.stage = Stage::Saving,
            (Stage::Unsaved(_), KeyCode::Char('D')) => self.draft = None,
            _ => return None,
        }
        Some(Reaction::Handled)
    }
}

/// The part of a name up to its last slash.
fn folder_of(name: &[u8]) -> Bytes {
    Bytes::copy_from_slice(&name[..name.iter().rposition(|byte| *byte == b'/').map_or(0, |at| at + 1)])
}

/// How many rows a key moves down.
fn distance(code: KeyCode) -> Option<isize> {
    match code {
        KeyCode::Down | KeyCode::Char('j') => Some(1),
        KeyCode::Up | KeyCode::Char('k') => Some(-1),
        KeyCode::PageDown => Some(PAGE_ROWS),
        KeyCode::PageUp => Some(-PAGE_ROWS),
        KeyCode::End | KeyCode::Char('G') => Some(isize::MAX),
        KeyCode::Home | KeyCode::Char('g') => Some(isize::MIN),
        _ => None,
    }
}
