//! All that the monitor knows, and how events change it.
//!
//! Pure: time is an argument, and what cannot be done here (leaving, copying, giving orders) is an [`Effect`]
//! for the caller.

mod rows;
mod ask;
mod leave;

use std::sync::Arc;
use std::time::Duration;

use crossterm::event::{KeyCode, KeyEvent, KeyEventKind, MouseButton, MouseEvent, MouseEventKind};
use ratatui::layout::{Position, Rect};
use tokio::time::Instant;

use nodenomad_model::id::{MigrationId, ShardId};
use nodenomad_model::state::MigrationState;
use nodenomad_net::wire::{MapReply, MigrationOrderKind, MonitorReply, MonitorRequest};

use super::keys::{self, Wish};
use super::list::{Cursor, Sorting};
use super::picture::{Node, Picture, Shard};
use super::tabs::{Places, Screen};
use super::trend::Trend;

pub use ask::Question;

/// Lengths of time that charts can show, in seconds.
pub const WINDOWS_S: [u64; 6] = [60, 120, 300, 900, 1800, 3600];
/// Rows of a page.
const PAGE_ROWS: isize = 10;
/// Rows that a turn of the wheel goes.
const WHEEL_ROWS: isize = 3;
/// How long a note stays on the bottom line.
const NOTE_FOR: Duration = Duration::from_secs(6);
/// Intervals without an answer after which what is shown is old.
const STALE_INTERVALS: u32 = 3;
/// Characters of a filter.
const FILTER_MAX: usize = 60;

/// What somebody chose when starting.
#[derive(Clone, Debug)]
pub struct Options {
    /// What the cluster is called.
    pub name: String,
    /// The screen to begin with.
    pub screen: Screen,
    /// It may tell moves to go another way.
    pub allows_changes: bool,
    /// Between two questions to the cluster.
    pub every: Duration,
}

/// What happens.
#[derive(Clone, Debug)]
pub enum Event {
    Key(KeyEvent),
    /// Where what can be clicked is in the frame that is shown.
    Mouse(MouseEvent, Places),
    Size(u16, u16),
    Told(Box<MonitorReply>),
    /// Nobody could tell; why.
    Failed(String),
    /// What came of an order.
    Ordered(String),
    /// Time goes by.
    Tick,
}

/// What is to be done by whoever can.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Effect {
    Quit,
    Copy(String),
    Order { migration: u64, order: MigrationOrderKind },
}

/// How old what is shown is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Age {
    /// Nothing was told yet.
    Waiting,
    Live,
    Frozen,
    /// Nothing came for so long.
    Stale(Duration),
}

pub struct App {
    pub options: Options,
    pub screen: Screen,
    pub trend: Trend,
    /// Index into [`WINDOWS_S`].
    pub window: usize,
    /// The part of the screen that is shown alone, from 1; 0: all.
    pub pane: usize,
    pub helps: bool,
    pub question: Option<Question>,
    /// Why nothing is told, if so.
    pub trouble: Option<String>,
    pub size: Rect,
    shards: (Cursor, Sorting),
    nodes: (Cursor, Sorting),
    migrations: (Cursor, Sorting),
    filter: String,
    types_filter: bool,
    note: Option<(String, Instant)>,
    map: MapReply,
    live: Option<Arc<Picture>>,
    frozen: Option<Arc<Picture>>,
    heard: Option<Instant>,
    now: Instant,
}

impl App {
    pub fn new(options: Options, now: Instant) -> App {
        App {
            screen: options.screen,
            options,
            trend: Trend::default(),
            window: 1,
            pane: 0,
            helps: false,
            question: None,
            trouble: None,
            size: Rect::default(),
            shards: (Cursor::default(), Sorting::by(0)),
            nodes: (Cursor::default(), Sorting::by(0)),
            // As the picture has them: what is under way first.
            migrations: (Cursor::default(), Sorting::by(0)),
            filter: String::new(),
            types_filter: false,
            note: None,
            map: MapReply::default(),
            live: None,
            frozen: None,
            heard: None,
            now,
        }
    }

    /// What to ask the cluster next: only for what is not known.
    pub fn asks(&self) -> MonitorRequest {
        let (term, moment, event) = self.trend.known();
        MonitorRequest { map_version: self.map.version, term, moment, event, databases: true }
    }

    /// Takes an event in.
    pub fn update(&mut self, event: Event, now: Instant) -> Option<Effect> {
        self.now = now;
        if self.note.as_ref().is_some_and(|(_, until)| *until <= now) {
            self.note = None;
        }
        match event {
            Event::Key(key) if key.kind == KeyEventKind::Release => None,
            Event::Key(key) => self.type_key(key),
            Event::Mouse(mouse, places) => self.point(mouse, &places),
            Event::Size(width, height) => {
                self.size = Rect::new(0, 0, width, height);
                None
            }
            Event::Told(told) => {
                self.hear(*told);
                None
            }
            Event::Failed(why) => {
                self.trouble = Some(why);
                None
            }
            Event::Ordered(what) => {
                self.say(what);
                None
            }
            Event::Tick => None,
        }
    }

    fn hear(&mut self, mut told: MonitorReply) {
        if let Some(map) = told.map.take() {
            self.map = map;
        }
        self.pin();
        self.trend.hear(&told);
        self.live = Some(Arc::new(Picture::new(&self.map, &told)));
        (self.heard, self.trouble) = (Some(self.now), None);
    }

    /// What is shown: the newest that was told, or what is held.
    pub fn picture(&self) -> Option<&Arc<Picture>> {
        self.frozen.as_ref().or(self.live.as_ref())
    }

    pub fn age(&self) -> Age {
        let Some(heard) = self.heard else { return Age::Waiting };
        match self.now.saturating_duration_since(heard) {
            _ if self.frozen.is_some() => Age::Frozen,
            silence if silence > self.options.every * STALE_INTERVALS => Age::Stale(silence),
            _ => Age::Live,
        }
    }

    /// What the bottom line says instead of keys.
    pub fn note(&self) -> Option<&str> {
        self.note.as_ref().map(|(note, _)| note.as_str())
    }

    /// The text that rows must contain, and whether it is being typed.
    pub fn filter(&self) -> (&str, bool) {
        (&self.filter, self.types_filter)
    }

    pub fn window_ms(&self) -> u64 {
        WINDOWS_S[self.window] * 1000
    }

    fn say(&mut self, what: String) {
        self.note = Some((what, self.now + NOTE_FOR));
    }

    fn type_key(&mut self, key: KeyEvent) -> Option<Effect> {
        // Leaving works from everywhere.
        if keys::wish(key, self.screen, false) == Some(Wish::Quit) && key.code != KeyCode::Char('q') {
            return Some(Effect::Quit);
        }
        if let Some(question) = self.question.take() {
            let yes = matches!(key.code, KeyCode::Char('y' | 'Y') | KeyCode::Enter);
            return yes.then_some(Effect::Order { migration: question.migration, order: question.order });
        }
        if self.types_filter {
            self.type_filter(key.code);
            return None;
        }
        let wish = keys::wish(key, self.screen, self.options.allows_changes)?;
        if std::mem::take(&mut self.helps) && !matches!(wish, Wish::Show(_) | Wish::Quit) {
            return None;
        }
        self.obey(wish)
    }

    fn type_filter(&mut self, key: KeyCode) {
        match key {
            KeyCode::Enter | KeyCode::Down | KeyCode::Up | KeyCode::Tab => self.types_filter = false,
            KeyCode::Esc => (self.types_filter, self.filter) = (false, String::new()),
            KeyCode::Backspace => {
                self.filter.pop();
            }
            KeyCode::Char(c) if self.filter.chars().count() < FILTER_MAX && !c.is_control() => {
                self.filter.push(c);
            }
            _ => {}
        }
    }

    fn obey(&mut self, wish: Wish) -> Option<Effect> {
        match wish {
            Wish::Quit => return Some(Effect::Quit),
            Wish::Copy => return self.copy(),
            Wish::Show(screen) => self.show(screen),
            Wish::NextScreen => self.show(self.screen.beside(1)),
            Wish::LastScreen => self.show(self.screen.beside(Screen::ALL.len() - 1)),
            Wish::Move(by) => self.step(by),
            Wish::Page(by) => self.step(by * PAGE_ROWS),
            Wish::First => self.step(isize::MIN / 2),
            Wish::Last => self.step(isize::MAX / 2),
            Wish::Open => self.open(),
            Wish::Back => self.back(),
            Wish::Filter => self.types_filter = true,
            Wish::Sort => {
                let columns = self.columns().len();
                self.sorting().next(columns);
            }
            Wish::Reverse => self.sorting().turn(),
            Wish::Zoom(by) => {
                self.window = self.window.saturating_add_signed(by).min(WINDOWS_S.len() - 1);
            }
            Wish::Freeze => {
                self.frozen = if self.frozen.is_some() { None } else { self.live.clone() };
            }
            Wish::Enlarge => self.pane = (self.pane + 1) % (self.screen.panes() + 1),
            Wish::Help => self.helps = true,
            Wish::Pause => self.ask(MigrationOrderKind::OrderPause),
            Wish::Resume => self.ask(MigrationOrderKind::OrderResume),
            Wish::Cancel => self.ask(MigrationOrderKind::OrderCancel),
            Wish::Undo => self.ask(MigrationOrderKind::OrderUndo),
        }
        None
    }

    fn show(&mut self, screen: Screen) {
        if self.screen != screen {
            (self.screen, self.pane) = (screen, 0);
            self.filter.clear();
        }
    }

    /// More about what is selected.
    fn open(&mut self) {
        let shard = match self.screen {
            Screen::Ring => self.selected_shard().map(|shard| shard.view.id),
            Screen::Migrations => self.selected_migration().map(|one| one.shard),
            Screen::Nodes => {
                let Some(node) = self.selected_node().map(|node| node.view.id) else { return };
                self.show(Screen::Shards);
                self.filter = nodenomad_model::id::NodeId(node).to_string();
                return;
            }
            // Its details alone.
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
            self.shards.0.go(&ids, row);
        }
    }

    /// One thing less: the part that is alone, the filter, the held picture.
    fn back(&mut self) {
        if self.pane != 0 {
            self.pane = 0;
        } else if !self.filter.is_empty() {
            self.filter.clear();
        } else {
            self.frozen = None;
        }
    }

    fn point(&mut self, mouse: MouseEvent, places: &Places) -> Option<Effect> {
        let at = Position::new(mouse.column, mouse.row);
        match mouse.kind {
            MouseEventKind::ScrollDown => self.step(WHEEL_ROWS),
            MouseEventKind::ScrollUp => self.step(-WHEEL_ROWS),
            MouseEventKind::Down(MouseButton::Left) if !self.helps && self.question.is_none() => {
                if let Some((_, screen)) = places.tabs.iter().find(|(tab, _)| tab.contains(at)) {
                    self.show(*screen);
                } else if let Some(list) = places.list.filter(|list| list.contains(at)) {
                    self.click(list, at);
                }
            }
            MouseEventKind::Down(_) => self.helps = false,
            _ => {}
        }
        None
    }

    fn copy(&mut self) -> Option<Effect> {
        let command = self.command()?;
        self.say(format!("copied: {command}"));
        Some(Effect::Copy(command))
    }

    /// The command that goes with what is selected.
    fn command(&self) -> Option<String> {
        match self.screen {
            Screen::Overview | Screen::Charts => {
                let remarks = self.picture()?.remarks.iter();
                let cure = remarks.map(|remark| &remark.cure).find(|cure| !cure.is_empty());
                Some(cure.cloned().unwrap_or_else(|| "nomad status".to_owned()))
            }
            Screen::Ring | Screen::Shards => {
                Some(format!("nomad why shard {}", ShardId(self.selected_shard()?.view.id)))
            }
            Screen::Nodes => {
                Some(format!("nomad why node {}", nodenomad_model::id::NodeId(self.selected_node()?.view.id)))
            }
            Screen::Migrations => {
                let one = self.selected_migration()?;
                let verb = match one.state {
                    MigrationState::Running | MigrationState::Waiting => "pause",
                    MigrationState::Paused => "resume",
                    _ if one.undo_left_ms > 0 => "undo",
                    _ => "show",
                };
                Some(format!("nomad migrate {verb} {}", MigrationId(one.id)))
            }
        }
    }
}
