//! The monitor's state, and the update function that applies events to it.
//!
//! This module is pure. The time is passed as an argument, and side effects (quitting, copying, running
//! commands) are returned to the caller as an [`Effect`].

mod sample;
mod grid_cursor;
mod rows;
mod operate;
mod exit_summary;

use std::cell::OnceCell;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use crossterm::event::{KeyCode, KeyEvent, KeyEventKind, MouseButton, MouseEvent, MouseEventKind};
use nodenomad_model::id::ShardId;
use nodenomad_model::wire::Span;
use nodenomad_net::wire::{MapReply, MonitorRequest};
use nodenomad_view::clients::ClientList;
use nodenomad_view::history::MetricsHistory;
use nodenomad_view::view_model::ViewModel;
use ratatui::layout::{Position, Rect};
use tokio::time::Instant;

use super::columns::CLIENT_WORK;
use super::command_line::CommandLine;
use super::component::Reaction;
use super::dialog::Dialog;
use super::heat_map::HeatMap;
use super::host::{Completions, Output};
use super::key_tree::{self, KeyTree};
use super::keys::{self, KeyAction};
use super::list::{Cursor, Sorting};
use super::tabs::{ClickableAreas, Screen};
use super::timeline::{self, Timeline};

pub use super::effect::Effect;
pub use grid_cursor::GridCursor;
pub use sample::Sample;

/// Rows to move for Page Up and Page Down.
const PAGE_ROWS: isize = 10;
/// Rows to move for one step of the mouse wheel.
const WHEEL_ROWS: isize = 3;
/// How long a message stays for each of its lines, unless the user presses a key.
const NOTE_DURATION: Duration = Duration::from_secs(6);
/// The data is stale after this many polling intervals without a response.
const STALE_INTERVALS: u32 = 3;
/// A poll can wait for a silent node, so a shorter interval counts as this long.
const STALE_INTERVAL_MIN: Duration = Duration::from_secs(1);
/// Maximum length of a filter, in characters.
const FILTER_MAX: usize = 60;

/// The monitor's command-line options.
#[derive(Clone, Debug)]
pub struct Options {
    /// The cluster's name.
    pub name: String,
    pub user: String,
    /// The initial screen.
    pub screen: Screen,
    /// Whether the user can change data and operate the cluster.
    pub allows_changes: bool,
    /// The polling interval.
    pub interval: Duration,
}

/// An input to the monitor.
pub enum Event {
    Key(KeyEvent),
    Paste(String),
    /// A mouse event, with the clickable areas of the current frame.
    Mouse(MouseEvent, ClickableAreas),
    Size(u16, u16),
    Response(Box<Sample>),
    /// No meta leader responded to a poll, so the model consists of the members' own reports.
    Outage(Box<ViewModel>),
    /// A poll failed, with this error message.
    Failed(String),
    /// The user does not have the permission to poll.
    Forbidden(String),
    /// Output of the command in the foreground.
    Output(Vec<Output>),
    /// The command in the foreground has ended.
    Ended,
    /// This command has ended in the background, with its output or its error.
    Executed(String, Result<String, String>),
    /// The completions of this line.
    Completed(String, Completions),
    KeyTree(Box<key_tree::Update>),
    Timeline(Box<timeline::Update>),
    /// The cluster's clients, or an error message.
    Clients(Result<ClientList, String>),
    /// The editor has exited, with the saved content or an error message.
    Edited(Result<Vec<u8>, String>),
    /// The result of an operation on a local node, as a message for the user.
    AdminResult(String),
    /// A periodic timer tick.
    Tick,
}

/// The freshness of the displayed data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Freshness {
    /// No response has arrived yet.
    Waiting,
    /// The cluster refuses the polls of this user.
    Forbidden,
    Live,
    Frozen,
    /// No response has arrived for this long.
    Stale(Duration),
}

pub struct App {
    pub options: Options,
    pub screen: Screen,
    pub history: MetricsHistory,
    pub timeline: Timeline,
    /// The clients or an error message. `None` until the nodes have responded to a screen that shows them.
    pub clients: Option<Result<ClientList, String>>,
    /// The number of the enlarged pane, counted from 1, or 0 to show all panes.
    pub pane: usize,
    pub shows_help: bool,
    pub is_ring_by_load: bool,
    /// Whether the host can add, kill and restart nodes.
    pub is_local: bool,
    pub dialog: Option<Dialog>,
    pub command_line: CommandLine,
    pub grid: GridCursor,
    pub heat_map: HeatMap,
    pub key_tree: KeyTree,
    /// The error of the last poll, if it failed.
    pub poll_error: Option<String>,
    pub size: Rect,
    shards: (Cursor, Sorting),
    nodes: (Cursor, Sorting),
    migrations: (Cursor, Sorting),
    client_list: (Cursor, Sorting),
    /// The lowest possible ID of a migration that the user has started, and that no poll has shown yet.
    awaited_migration: Option<u64>,
    is_forbidden: bool,
    /// The keys that the user can read, as last reported. `None` until the meta leader has responded.
    readable: Option<Vec<Span>>,
    filter: String,
    is_editing_filter: bool,
    note: Option<(String, Instant)>,
    map: Arc<MapReply>,
    live: Option<Arc<ViewModel>>,
    frozen: Option<Arc<ViewModel>>,
    /// The period of the charts. The first chart after an event computes it for all others.
    shown: OnceCell<Range<u64>>,
    last_response_at: Option<Instant>,
    now: Instant,
}

impl App {
    pub fn new(options: Options, now: Instant) -> App {
        App {
            screen: options.screen,
            options,
            history: MetricsHistory::default(),
            timeline: Timeline::default(),
            clients: None,
            pane: 0,
            shows_help: false,
            is_ring_by_load: false,
            is_local: false,
            dialog: None,
            command_line: CommandLine::default(),
            grid: GridCursor::default(),
            heat_map: HeatMap::default(),
            key_tree: KeyTree::default(),
            poll_error: None,
            size: Rect::default(),
            shards: (Cursor::default(), Sorting::by(0)),
            nodes: (Cursor::default(), Sorting::by(0)),
            // Keep the view model's order, with migrations in progress first.
            migrations: (Cursor::default(), Sorting::by(0)),
            client_list: (Cursor::default(), Sorting { column: CLIENT_WORK, descending: true }),
            awaited_migration: None,
            is_forbidden: false,
            readable: Some(Vec::new()),
            filter: String::new(),
            is_editing_filter: false,
            note: None,
            map: Arc::default(),
            live: None,
            frozen: None,
            shown: OnceCell::new(),
            last_response_at: None,
            now,
        }
    }

    /// The next request to send. It asks only for data that the monitor does not have yet.
    pub fn next_request(&self) -> MonitorRequest {
        let (term, moment, event) = self.history.position();
        MonitorRequest { map_version: self.map.version, term, moment, event, databases: true }
    }

    /// Whether the screen shows the clients and needs a newer list. Otherwise the nodes are not asked for them.
    pub fn wants_clients(&self) -> bool {
        matches!(self.screen, Screen::Overview | Screen::Clients)
            && self.live.is_some()
            && (self.frozen.is_none() || self.clients.is_none())
    }

    /// Applies an event, and returns the side effect that it requires.
    pub fn update(&mut self, event: Event, now: Instant) -> Option<Effect> {
        (self.now, self.shown) = (now, OnceCell::new());
        if self.note.as_ref().is_some_and(|(_, until)| *until <= now) {
            self.note = None;
        }
        match event {
            Event::Key(key) if key.kind == KeyEventKind::Release => {}
            Event::Key(key) => return self.handle_key(key),
            Event::Paste(text) => self.paste(&text),
            Event::Mouse(mouse, areas) => self.handle_mouse(mouse, &areas),
            Event::Size(width, height) => self.resize(Rect::new(0, 0, width, height)),
            Event::Response(sample) => self.apply_sample(*sample),
            Event::Outage(model) => self.show_model(*model),
            Event::Failed(why) => (self.poll_error, self.is_forbidden) = (Some(why), false),
            Event::Forbidden(why) => (self.poll_error, self.is_forbidden) = (Some(why), true),
            Event::Output(outputs) => match &mut self.dialog {
                Some(dialog) => outputs.into_iter().for_each(|output| dialog.receive(output)),
                None => outputs.into_iter().for_each(|output| self.command_line.receive(output)),
            },
            Event::Ended => match &mut self.dialog {
                Some(dialog) => dialog.end_plan(),
                None => self.command_line.end(),
            },
            Event::Executed(command, result) => self.report(&command, result),
            Event::Completed(line, completions) => self.command_line.complete(&line, completions),
            Event::KeyTree(update) => {
                let reaction = self.key_tree.apply(*update);
                return self.react(reaction);
            }
            Event::Timeline(update) => {
                self.timeline.apply(*update);
                let events = self.timeline.events();
                self.live =
                    self.live.take().map(|model| Arc::new(Arc::unwrap_or_clone(model).with_events(events)));
            }
            Event::Clients(clients) => self.clients = Some(clients),
            Event::Edited(result) => {
                let reaction = self.key_tree.edited(result);
                return self.react(reaction);
            }
            Event::AdminResult(message) => self.show_note(message),
            Event::Tick => {}
        }
        None
    }

    fn resize(&mut self, size: Rect) {
        self.size = size;
        self.command_line.transcript.size = size;
        if let Some(dialog) = &mut self.dialog {
            dialog.transcript.size = size;
        }
        // The header, the tabs and the hints take a line each.
        self.heat_map.resize(size.height.saturating_sub(3));
    }

    /// Passes pasted text to the open input. It never counts as key presses.
    fn paste(&mut self, text: &str) {
        if self.command_line.is_open {
            self.command_line.paste(text);
        } else if self.is_editing_filter {
            text.chars().take(FILTER_MAX).for_each(|c| self.edit_filter(KeyCode::Char(c)));
        } else if self.screen == Screen::Keys {
            self.key_tree.paste(text);
        }
    }

    fn react(&mut self, reaction: Reaction) -> Option<Effect> {
        match reaction {
            Reaction::Ignored | Reaction::Handled => {}
            Reaction::Note(message) => self.show_note(message),
            Reaction::Copy(text) => return Some(self.copy(text)),
            Reaction::ShowShardOf(key) => self.show_shard_of(&key),
            Reaction::Edit(content) => return self.if_allowed(Effect::Edit(content)),
        }
        None
    }

    fn apply_sample(&mut self, sample: Sample) {
        self.map = sample.map;
        self.history.record(&sample.response);
        if self.frozen.is_none() {
            self.heat_map.record(&self.map, &sample.model, &sample.details);
        }
        self.readable = sample.details.key_space.map(|key_space| key_space.readable);
        self.show_model(sample.model);
        self.select_awaited_migration();
    }

    fn show_model(&mut self, mut model: ViewModel) {
        if let Some(readable) = &self.readable {
            model.hide_bounds(readable);
        }
        self.pin_selection();
        if self.frozen.is_none() {
            self.timeline.set_now(model.now_ms);
        }
        self.live = Some(Arc::new(model.with_events(self.timeline.events())));
        (self.last_response_at, self.poll_error) = (Some(self.now), None);
    }

    /// The view model to display: the frozen one if there is one, and otherwise the latest.
    pub fn view_model(&self) -> Option<&Arc<ViewModel>> {
        self.frozen.as_ref().or(self.live.as_ref())
    }

    pub fn age(&self) -> Freshness {
        let Some(last_response_at) = self.last_response_at else {
            return if self.is_forbidden { Freshness::Forbidden } else { Freshness::Waiting };
        };
        match self.now.saturating_duration_since(last_response_at) {
            _ if self.frozen.is_some() => Freshness::Frozen,
            silence if silence > self.options.interval.max(STALE_INTERVAL_MIN) * STALE_INTERVALS => {
                Freshness::Stale(silence)
            }
            _ => Freshness::Live,
        }
    }

    /// The message above the key hints.
    pub fn note(&self) -> Option<&str> {
        self.note.as_ref().map(|(note, _)| note.as_str())
    }

    /// The filter text that rows must contain, and whether the user is editing it.
    pub fn filter(&self) -> (&str, bool) {
        (&self.filter, self.is_editing_filter)
    }

    pub fn window_ms(&self) -> u64 {
        self.timeline.window_ms()
    }

    /// The period that the charts show.
    pub fn shown(&self) -> &Range<u64> {
        self.shown.get_or_init(|| self.timeline.shown(&self.history))
    }

    pub(crate) fn show_note(&mut self, message: String) {
        let until = self.now + NOTE_DURATION * message.lines().count() as u32;
        self.note = Some((message, until));
    }

    fn handle_key(&mut self, key: KeyEvent) -> Option<Effect> {
        self.note = None;
        if self.command_line.is_open {
            return self.command_line.handle_key(key);
        }
        let action = keys::action_for(key, self.screen);
        // Ctrl-C quits in every other mode.
        if action == Some(KeyAction::Quit) && key.code != KeyCode::Char('q') {
            return Some(Effect::Quit);
        }
        if self.dialog.is_some() {
            return self.answer_dialog(key.code);
        }
        if self.is_editing_filter {
            self.edit_filter(key.code);
            return None;
        }
        if std::mem::take(&mut self.shows_help)
            && !matches!(action, Some(KeyAction::Show(_) | KeyAction::Quit))
        {
            return None;
        }
        let reaction = match self.screen {
            Screen::Keys => self.key_tree.handle_key(key),
            Screen::Charts => self.timeline.handle_key(key),
            _ => Reaction::Ignored,
        };
        if reaction != Reaction::Ignored {
            return self.react(reaction);
        }
        self.dispatch(action?)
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
            KeyAction::Copy => return self.command().map(|command| self.copy(command)),
            KeyAction::Show(screen) => self.show(screen),
            KeyAction::NextScreen => self.show(self.screen.offset(1)),
            KeyAction::PreviousScreen => self.show(self.screen.offset(Screen::ALL.len() - 1)),
            KeyAction::Sideways(by) if self.screen == Screen::Grid => self.step_column(by),
            KeyAction::Move(by) | KeyAction::Sideways(by) => self.step(by),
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
            KeyAction::RingMeasure => self.is_ring_by_load = !self.is_ring_by_load,
            KeyAction::Zoom(by) => self.timeline.zoom(by),
            KeyAction::Freeze => {
                self.frozen = if self.frozen.is_some() { None } else { self.live.clone() };
            }
            KeyAction::Enlarge => self.pane = (self.pane + 1) % (self.screen.panes() + 1),
            KeyAction::Help => self.shows_help = true,
            KeyAction::Hottest => self.select_hottest(),
            KeyAction::Command => self.command_line.open(),
            KeyAction::AddNode => return self.add_node(),
            KeyAction::Operate(change) => return self.operate(change),
        }
        None
    }

    fn show(&mut self, screen: Screen) {
        if self.screen != screen {
            (self.screen, self.pane) = (screen, 0);
            self.filter.clear();
            self.timeline.return_to_now();
            self.clients.take_if(|_| !matches!(screen, Screen::Overview | Screen::Clients));
        }
    }

    /// Shows details of the selected row.
    fn open(&mut self) {
        let shard = match self.screen {
            Screen::Ring | Screen::Grid | Screen::Heat => self.selected_shard().map(|shard| shard.view.id),
            Screen::Migrations => self.selected_activity().and_then(|activity| activity.shard),
            Screen::Nodes => {
                let Some(node) = self.selected_node().map(|node| node.view.id) else { return };
                self.show(Screen::Shards);
                self.filter = nodenomad_model::id::NodeId(node).to_string();
                return;
            }
            // Toggle the enlarged details pane.
            Screen::Shards | Screen::Clients => {
                self.pane = if self.pane == 2 { 0 } else { 2 };
                return;
            }
            Screen::Overview | Screen::Charts | Screen::Keys => return,
        };
        if shard.is_some() {
            self.show(Screen::Shards);
            self.shards.0 = Cursor::default().or(shard);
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

    fn handle_mouse(&mut self, mouse: MouseEvent, areas: &ClickableAreas) {
        let is_covered = self.shows_help || self.dialog.is_some() || self.command_line.is_open;
        let at = Position::new(mouse.column, mouse.row);
        match mouse.kind {
            MouseEventKind::ScrollDown => self.scroll(WHEEL_ROWS),
            MouseEventKind::ScrollUp => self.scroll(-WHEEL_ROWS),
            MouseEventKind::Down(MouseButton::Left) if !is_covered => {
                if let Some((_, screen)) = areas.tabs.iter().find(|(tab, _)| tab.contains(at)) {
                    self.show(*screen);
                } else if let Some(list) = areas.list.filter(|list| list.contains(at)) {
                    self.click(list, at);
                }
            }
            MouseEventKind::Down(_) => self.shows_help = false,
            _ => {}
        }
    }

    fn scroll(&mut self, by: isize) {
        if let Some(dialog) = &mut self.dialog {
            dialog.scroll(by);
        } else if self.command_line.is_open {
            self.command_line.transcript.scroll(by);
        } else if self.screen == Screen::Keys {
            self.key_tree.handle_key(KeyEvent::from(if by < 0 { KeyCode::Up } else { KeyCode::Down }));
        } else {
            self.step(by);
        }
    }

    fn copy(&mut self, text: String) -> Effect {
        self.show_note(format!("copied: {text}"));
        Effect::Copy(text)
    }

    /// The suggested `nomad` command for the selection.
    fn command(&self) -> Option<String> {
        match self.screen {
            Screen::Charts => Some(self.timeline.command()),
            Screen::Clients => Some("nomad clients".to_owned()),
            Screen::Overview => {
                let remarks = self.view_model()?.messages.iter();
                let hint = remarks.map(|remark| &remark.hint).find(|hint| !hint.is_empty());
                Some(hint.cloned().unwrap_or_else(|| "nomad status".to_owned()))
            }
            Screen::Ring | Screen::Shards | Screen::Grid | Screen::Heat => {
                Some(format!("nomad why shard {}", ShardId(self.selected_shard()?.view.id)))
            }
            Screen::Nodes => {
                Some(format!("nomad why node {}", nodenomad_model::id::NodeId(self.selected_node()?.view.id)))
            }
            Screen::Migrations => Some(self.selected_activity()?.hint.clone()),
            Screen::Keys => None,
        }
    }
}
