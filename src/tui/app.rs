//! The monitor's state, and the update function that applies events to it.
//!
//! This module is pure. The time is passed as an argument, and side effects (quitting, copying, sending admin
//! requests) are returned to the caller as an [`Effect`].

mod rows;
mod confirm;
mod exit_summary;

use std::sync::Arc;
use std::time::Duration;

use crossterm::event::{KeyCode, KeyEvent, KeyEventKind, MouseButton, MouseEvent, MouseEventKind};
use ratatui::layout::{Position, Rect};
use tokio::time::Instant;

use nodenomad_admin::migrations::Control;
use nodenomad_model::id::{MigrationId, ShardId};
use nodenomad_net::trailer::ReplyTrailer;
use nodenomad_net::wire::{MapReply, MonitorReply, MonitorRequest};
use nodenomad_view::jobs::JobView;

use super::history::MetricsHistory;
use super::keys::{self, KeyAction};
use super::list::{Cursor, Sorting};
use super::tabs::{ClickableAreas, Screen};
use super::view_model::{NodeRow, ShardRow, ViewModel};

pub use confirm::Confirmation;

/// The time windows that charts can show, in seconds.
pub const WINDOWS_S: [u64; 6] = [60, 120, 300, 900, 1800, 3600];
/// Rows to move for Page Up and Page Down.
const PAGE_ROWS: isize = 10;
/// Rows to move for one step of the mouse wheel.
const WHEEL_ROWS: isize = 3;
/// How long a message stays on the bottom line.
const NOTE_DURATION: Duration = Duration::from_secs(6);
/// The data is stale after this many polling intervals without a response.
const STALE_INTERVALS: u32 = 3;
/// Maximum length of a filter, in characters.
const FILTER_MAX: usize = 60;

/// The monitor's command-line options.
#[derive(Clone, Debug)]
pub struct Options {
    /// The cluster's name.
    pub name: String,
    /// The initial screen.
    pub screen: Screen,
    /// Whether the user can pause, resume, cancel and undo migrations.
    pub allows_changes: bool,
    /// The polling interval.
    pub interval: Duration,
}

/// An input to the monitor.
#[derive(Clone, Debug)]
pub enum Event {
    Key(KeyEvent),
    /// A mouse event, with the clickable areas of the current frame.
    Mouse(MouseEvent, ClickableAreas),
    Size(u16, u16),
    Response(Box<MonitorReply>, Box<ReplyTrailer>, Vec<JobView>),
    /// No meta leader responded to a poll, so the model consists of the members' own reports.
    Outage(Box<ViewModel>),
    /// A poll failed, with this error message.
    Failed(String),
    /// The result of an admin request, as a message for the user.
    AdminResult(String),
    /// A periodic timer tick.
    Tick,
}

/// A side effect that the caller must perform.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Effect {
    Quit,
    Copy(String),
    AdminRequest { migration: u64, order: Control },
}

/// The freshness of the displayed data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Freshness {
    /// No response has arrived yet.
    Waiting,
    Live,
    Frozen,
    /// No response has arrived for this long.
    Stale(Duration),
}

pub struct App {
    pub options: Options,
    pub screen: Screen,
    pub history: MetricsHistory,
    /// Index into [`WINDOWS_S`].
    pub window: usize,
    /// The number of the enlarged pane, counted from 1, or 0 to show all panes.
    pub pane: usize,
    pub shows_help: bool,
    pub confirmation: Option<Confirmation>,
    /// The error of the last poll, if it failed.
    pub poll_error: Option<String>,
    pub size: Rect,
    shards: (Cursor, Sorting),
    nodes: (Cursor, Sorting),
    migrations: (Cursor, Sorting),
    filter: String,
    is_editing_filter: bool,
    note: Option<(String, Instant)>,
    map: MapReply,
    live: Option<Arc<ViewModel>>,
    frozen: Option<Arc<ViewModel>>,
    last_response_at: Option<Instant>,
    now: Instant,
}

impl App {
    pub fn new(options: Options, now: Instant) -> App {
        App {
            screen: options.screen,
            options,
            history: MetricsHistory::default(),
            window: 1,
            pane: 0,
            shows_help: false,
            confirmation: None,
            poll_error: None,
            size: Rect::default(),
            shards: (Cursor::default(), Sorting::by(0)),
            nodes: (Cursor::default(), Sorting::by(0)),
            // Keep the view model's order, with migrations in progress first.
            migrations: (Cursor::default(), Sorting::by(0)),
            filter: String::new(),
            is_editing_filter: false,
            note: None,
            map: MapReply::default(),
            live: None,
            frozen: None,
            last_response_at: None,
            now,
        }
    }

    /// The next request to send. It asks only for data that the monitor does not have yet.
    pub fn next_request(&self) -> MonitorRequest {
        let (term, moment, event) = self.history.position();
        MonitorRequest { map_version: self.map.version, term, moment, event, databases: true }
    }

    /// Applies an event, and returns the side effect that it requires.
    pub fn update(&mut self, event: Event, now: Instant) -> Option<Effect> {
        self.now = now;
        if self.note.as_ref().is_some_and(|(_, until)| *until <= now) {
            self.note = None;
        }
        match event {
            Event::Key(key) if key.kind == KeyEventKind::Release => None,
            Event::Key(key) => self.handle_key(key),
            Event::Mouse(mouse, areas) => self.handle_mouse(mouse, &areas),
            Event::Size(width, height) => {
                self.size = Rect::new(0, 0, width, height);
                None
            }
            Event::Response(response, trailer, jobs) => {
                self.apply_response(*response, &trailer, jobs);
                None
            }
            Event::Outage(model) => {
                self.show_model(*model);
                None
            }
            Event::Failed(why) => {
                self.poll_error = Some(why);
                None
            }
            Event::AdminResult(message) => {
                self.show_note(message);
                None
            }
            Event::Tick => None,
        }
    }

    fn apply_response(&mut self, mut response: MonitorReply, trailer: &ReplyTrailer, jobs: Vec<JobView>) {
        if let Some(map) = response.map.take() {
            self.map = map;
        }
        self.history.record(&response);
        self.show_model(ViewModel::with_trailer(&self.map, &response, trailer).with_jobs(jobs));
    }

    fn show_model(&mut self, model: ViewModel) {
        self.pin_selection();
        self.live = Some(Arc::new(model));
        (self.last_response_at, self.poll_error) = (Some(self.now), None);
    }

    /// The view model to display: the frozen one if there is one, and otherwise the latest.
    pub fn view_model(&self) -> Option<&Arc<ViewModel>> {
        self.frozen.as_ref().or(self.live.as_ref())
    }

    pub fn age(&self) -> Freshness {
        let Some(last_response_at) = self.last_response_at else { return Freshness::Waiting };
        match self.now.saturating_duration_since(last_response_at) {
            _ if self.frozen.is_some() => Freshness::Frozen,
            silence if silence > self.options.interval * STALE_INTERVALS => Freshness::Stale(silence),
            _ => Freshness::Live,
        }
    }

    /// The message that the bottom line shows instead of the key hints.
    pub fn note(&self) -> Option<&str> {
        self.note.as_ref().map(|(note, _)| note.as_str())
    }

    /// The filter text that rows must contain, and whether the user is editing it.
    pub fn filter(&self) -> (&str, bool) {
        (&self.filter, self.is_editing_filter)
    }

    pub fn window_ms(&self) -> u64 {
        WINDOWS_S[self.window] * 1000
    }

    fn show_note(&mut self, message: String) {
        self.note = Some((message, self.now + NOTE_DURATION));
    }

    fn handle_key(&mut self, key: KeyEvent) -> Option<Effect> {
        // Ctrl-C quits in every mode.
        if keys::action_for(key, self.screen, false) == Some(KeyAction::Quit)
            && key.code != KeyCode::Char('q')
        {
            return Some(Effect::Quit);
        }
        if let Some(confirmation) = self.confirmation.take() {
            let yes = matches!(key.code, KeyCode::Char('y' | 'Y') | KeyCode::Enter);
            return yes.then_some(Effect::AdminRequest {
                migration: confirmation.migration,
                order: confirmation.order,
            });
        }
        if self.is_editing_filter {
            self.edit_filter(key.code);
            return None;
        }
        let action = keys::action_for(key, self.screen, self.options.allows_changes)?;
        if std::mem::take(&mut self.shows_help) && !matches!(action, KeyAction::Show(_) | KeyAction::Quit) {
            return None;
        }
        self.dispatch(action)
    }

    fn edit_filter(&mut self, key: KeyCode) {
        match key {
            KeyCode::Enter | KeyCode::Down | KeyCode::Up | KeyCode::Tab => self.is_editing_filter = false,
            KeyCode::Esc => (self.is_editing_filter, self.filter) = (false, String::new()),
            KeyCode::Backspace => {
                self.filter.pop();
            }
            KeyCode::Char(c) if self.filter.chars().count() < FILTER_MAX && !c.is_control() => {
                self.filter.push(c);
            }
            _ => {}
        }
    }

    fn dispatch(&mut self, action: KeyAction) -> Option<Effect> {
        match action {
            KeyAction::Quit => return Some(Effect::Quit),
            KeyAction::Copy => return self.copy(),
            KeyAction::Show(screen) => self.show(screen),
            KeyAction::NextScreen => self.show(self.screen.offset(1)),
            KeyAction::PreviousScreen => self.show(self.screen.offset(Screen::ALL.len() - 1)),
            KeyAction::Move(by) => self.step(by),
            KeyAction::Page(by) => self.step(by * PAGE_ROWS),
            KeyAction::First => self.step(isize::MIN / 2),
            KeyAction::Last => self.step(isize::MAX / 2),
            KeyAction::Open => self.open(),
            KeyAction::Back => self.back(),
            KeyAction::Filter => self.is_editing_filter = true,
            KeyAction::Sort => {
                let columns = self.columns().len();
                self.sorting().next(columns);
            }
            KeyAction::Reverse => self.sorting().reverse(),
            KeyAction::Zoom(by) => {
                self.window = self.window.saturating_add_signed(by).min(WINDOWS_S.len() - 1);
            }
            KeyAction::Freeze => {
                self.frozen = if self.frozen.is_some() { None } else { self.live.clone() };
            }
            KeyAction::Enlarge => self.pane = (self.pane + 1) % (self.screen.panes() + 1),
            KeyAction::Help => self.shows_help = true,
            KeyAction::Pause => self.confirm(Control::Pause),
            KeyAction::Resume => self.confirm(Control::Resume),
            KeyAction::Cancel => self.confirm(Control::Cancel),
            KeyAction::Undo => self.confirm(Control::Undo),
        }
        None
    }

    fn show(&mut self, screen: Screen) {
        if self.screen != screen {
            (self.screen, self.pane) = (screen, 0);
            self.filter.clear();
        }
    }

    /// Shows details of the selected row.
    fn open(&mut self) {
        let shard = match self.screen {
            Screen::Ring => self.selected_shard().map(|shard| shard.view.id),
            Screen::Migrations => self.selected_migration().map(|migration| migration.shard),
            Screen::Nodes => {
                let Some(node) = self.selected_node().map(|node| node.view.id) else { return };
                self.show(Screen::Shards);
                self.filter = nodenomad_model::id::NodeId(node).to_string();
                return;
            }
            // Toggle the enlarged details pane.
            Screen::Shards => {
                self.pane = if self.pane == 2 { 0 } else { 2 };
                return;
            }
            Screen::Overview | Screen::Charts => return,
        };
        self.show(Screen::Shards);
        if let Some(shard) = shard {
            let ids = self.shard_ids();
            let row = ids.iter().position(|id| *id == shard).unwrap_or(0);
            self.shards.0.select(&ids, row);
        }
    }

    /// Undoes one view change: first the enlarged pane, then the filter, then the freeze.
    fn back(&mut self) {
        if self.pane != 0 {
            self.pane = 0;
        } else if !self.filter.is_empty() {
            self.filter.clear();
        } else {
            self.frozen = None;
        }
    }

    fn handle_mouse(&mut self, mouse: MouseEvent, areas: &ClickableAreas) -> Option<Effect> {
        let at = Position::new(mouse.column, mouse.row);
        match mouse.kind {
            MouseEventKind::ScrollDown => self.step(WHEEL_ROWS),
            MouseEventKind::ScrollUp => self.step(-WHEEL_ROWS),
            MouseEventKind::Down(MouseButton::Left) if !self.shows_help && self.confirmation.is_none() => {
                if let Some((_, screen)) = areas.tabs.iter().find(|(tab, _)| tab.contains(at)) {
                    self.show(*screen);
                } else if let Some(list) = areas.list.filter(|list| list.contains(at)) {
                    self.click(list, at);
                }
            }
            MouseEventKind::Down(_) => self.shows_help = false,
            _ => {}
        }
        None
    }

    fn copy(&mut self) -> Option<Effect> {
        let command = self.command()?;
        self.show_note(format!("copied: {command}"));
        Some(Effect::Copy(command))
    }

    /// The suggested `nomad` command for the selection.
    fn command(&self) -> Option<String> {
        match self.screen {
            Screen::Overview | Screen::Charts => {
                let remarks = self.view_model()?.messages.iter();
                let hint = remarks.map(|remark| &remark.hint).find(|hint| !hint.is_empty());
                Some(hint.cloned().unwrap_or_else(|| "nomad status".to_owned()))
            }
            Screen::Ring | Screen::Shards => {
                Some(format!("nomad why shard {}", ShardId(self.selected_shard()?.view.id)))
            }
            Screen::Nodes => {
                Some(format!("nomad why node {}", nodenomad_model::id::NodeId(self.selected_node()?.view.id)))
            }
            Screen::Migrations => {
                let migration = self.selected_migration()?;
                let verb = Control::allowed(migration).first().map_or("show", |action| action.name());
                Some(format!("nomad migrate {verb} {}", MigrationId(migration.id)))
            }
        }
    }
}
