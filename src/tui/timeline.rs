//! The past in the monitor: the time window and the cursor of the charts, and the stored history that they show.
//!
//! [`Timeline`] is pure. [`Loader`] reads what it shows from the members' files, so it also works without a quorum.

use std::future::pending;
use std::ops::Range;
use std::time::Duration;

use crossterm::event::{KeyCode, KeyEvent};
use nodenomad_admin::{events, members::MEMBER_TIMEOUT};
use nodenomad_client::Client;
use nodenomad_model::id::NodeId;
use nodenomad_model::reports::load_history::{NODE_RESOLUTIONS, Window};
use nodenomad_model::reports::timeline::NewestEvents;
use nodenomad_model::wire::{LoadStep, TimelineEvent};
use nodenomad_net::wire::{EventQuery, PastClient, PastClientQuery};
use nodenomad_view::history::{CURRENT_WINDOW_MS, MetricsHistory, TimeSlot};
use nodenomad_view::humanize::datetime;

use super::component::{Hint, Reaction};
use super::slot::Slot;

const MINUTE_MS: u64 = 60_000;
const DAY_MS: u64 = 1440 * MINUTE_MS;
/// The time windows that charts can show, in minutes. They start with the second.
const WINDOWS: [u64; 10] = [1, 2, 5, 15, 60, 180, 720, 1440, 3 * 1440, 14 * 1440];
/// The charts of a young cluster show at least this much time.
const SPAN_MIN_MS: u64 = 10_000;
/// Samples arrive about once per second, so shorter slots would have random gaps.
const SLOT_MIN_MS: u64 = 2_000;
/// How far back the events and the cursor reach.
const REACH_MS: u64 = 14 * DAY_MS;
/// The cursor crosses the window in this many steps.
const CURSOR_STEPS: u64 = 60;
/// The number of points that are read for one window.
const POINTS: u32 = 240;
/// The number of recent events that are kept, and of those before the cursor.
const EVENTS_MAX: u32 = 500;
/// Events are read again for this long, because a split is recorded with the time at which it started.
const OVERLAP_MS: u64 = 15 * MINUTE_MS;
/// The newest stored point that has been read can have ended this long ago.
const STORE_DELAY_MS: u64 = 15_000;
const REFRESH_INTERVAL: Duration = Duration::from_secs(3);

pub const HINTS: &[Hint] = &[
    Hint::new("← →", "time", "move the cursor back or forward in time (h l; esc: return to now)"),
    Hint::new("↓ ↑", "event", "move the cursor to the previous or next event (j k)"),
];

#[derive(Default)]
pub struct Timeline {
    /// How many steps the user has zoomed out.
    zoom: isize,
    now_ms: u64,
    cursor_ms: Option<u64>,
    load: Option<StoredLoad>,
    /// The newest events, and the time at which they were read.
    recent: Vec<TimelineEvent>,
    read_at_ms: u64,
    moment: Option<Moment>,
}

/// The load of the cluster during each point of a window.
pub struct StoredLoad {
    pub window: Window,
    pub points: Vec<LoadStep>,
    /// The members whose load is not included.
    pub missing: Vec<NodeId>,
}

/// What is known about one period of a chart.
pub struct Load<'a> {
    pub requests: Option<TimeSlot>,
    /// The last stored point, which covers some time.
    pub stored: Option<&'a LoadStep>,
}

/// What was read for one position of the cursor.
pub struct Moment {
    pub period: PastClientQuery,
    pub clients: Vec<PastClient>,
    /// The events up to the cursor, if the recent ones do not reach back that far.
    pub events: Vec<TimelineEvent>,
}

/// The result of a read. A part that has failed is `None`.
#[derive(Default)]
pub struct Update {
    pub load: Option<StoredLoad>,
    /// The time of the read, and the new events.
    pub events: Option<(u64, Vec<TimelineEvent>)>,
    pub moment: Option<Moment>,
}

impl Timeline {
    pub fn window_ms(&self) -> u64 {
        WINDOWS[(self.zoom + 1) as usize] * MINUTE_MS
    }

    pub fn zoom(&mut self, by: isize) {
        self.zoom = (self.zoom + by).clamp(-1, WINDOWS.len() as isize - 2);
    }

    pub fn set_now(&mut self, now_ms: u64) {
        self.now_ms = now_ms;
    }

    pub fn return_to_now(&mut self) {
        self.cursor_ms = None;
    }

    pub fn handle_key(&mut self, key: KeyEvent) -> Reaction {
        let (at_ms, step_ms) = (self.cursor_ms.unwrap_or(self.now_ms), self.window_ms() / CURSOR_STEPS);
        let times = || self.all_events().map(|event| event.at_ms);
        let moved = match key.code {
            _ if !key.modifiers.is_empty() => return Reaction::Ignored,
            KeyCode::Left | KeyCode::Char('h') => Some(at_ms.saturating_sub(step_ms)),
            KeyCode::Right | KeyCode::Char('l') => Some(at_ms + step_ms),
            KeyCode::Down | KeyCode::Char('j') => times().find(|ms| *ms < at_ms).or(self.cursor_ms),
            KeyCode::Up | KeyCode::Char('k') => times().filter(|ms| *ms > at_ms).min(),
            KeyCode::Esc if self.cursor_ms.is_some() => None,
            _ => return Reaction::Ignored,
        };
        self.cursor_ms =
            moved.filter(|ms| *ms < self.now_ms).map(|ms| ms.max(self.now_ms.saturating_sub(REACH_MS)));
        Reaction::Handled
    }

    pub fn apply(&mut self, update: Update) {
        self.load = update.load.or(self.load.take());
        self.moment = update.moment.or(self.moment.take());
        if let Some((read_at_ms, events)) = update.events {
            let mut newest = NewestEvents::new(EVENTS_MAX as usize);
            newest.extend(self.recent.drain(..).chain(events));
            (self.recent, self.read_at_ms) = (newest.into_vec(), read_at_ms);
            // The node that has raised an alert may be down.
            self.recent.iter_mut().for_each(|event| event.expire(read_at_ms));
        }
    }

    /// The newest events, newest first.
    pub fn events(&self) -> &[TimelineEvent] {
        &self.recent
    }

    /// Includes the older events that were read for the cursor.
    pub fn all_events(&self) -> impl Iterator<Item = &TimelineEvent> {
        let oldest_ms = self.recent.last().map_or(u64::MAX, |event| event.at_ms);
        let earlier = self.moment.iter().flat_map(|moment| &moment.events);
        self.recent.iter().chain(earlier.filter(move |event| event.at_ms < oldest_ms))
    }

    /// The events up to the cursor, or all of them, newest first.
    pub fn events_until_cursor(&self) -> impl Iterator<Item = &TimelineEvent> {
        self.all_events().filter(|event| self.cursor_ms.is_none_or(|cursor_ms| event.at_ms <= cursor_ms))
    }

    /// The period that the cursor marks. It is one step long, and ends at the cursor.
    pub fn period(&self) -> Option<PastClientQuery> {
        let period = |to_ms: u64| PastClientQuery {
            from_ms: to_ms.saturating_sub(self.window_ms() / CURSOR_STEPS),
            to_ms,
        };
        self.cursor_ms.map(period)
    }

    /// The heaviest clients at the cursor, once they have been read.
    pub fn clients(&self) -> Option<&[PastClient]> {
        self.moment.as_ref().filter(|moment| Some(moment.period) == self.period()).map(|it| &it.clients[..])
    }

    /// The members whose stored load the charts lack.
    pub fn missing(&self) -> &[NodeId] {
        self.load.as_ref().map_or(&[], |load| &load.missing)
    }

    /// The window follows the cursor once that has moved three quarters of the way to the left.
    fn end_ms(&self) -> u64 {
        self.cursor_ms.map_or(self.now_ms, |cursor_ms| self.now_ms.min(cursor_ms + self.window_ms() / 4 * 3))
    }

    /// The part of the window that the charts show. It starts with the first data, or else with the cursor.
    pub fn shown(&self, live: &MetricsHistory) -> Range<u64> {
        let (end_ms, window_ms) = (self.end_ms(), self.window_ms());
        let steps =
            self.loads_until(live, end_ms, window_ms, (window_ms / SLOT_MIN_MS).min(POINTS.into()) as usize);
        let empty = steps.iter().position(|load| load.requests.is_some()).unwrap_or(0);
        let span_ms = (window_ms - window_ms * empty as u64 / steps.len() as u64).max(SPAN_MIN_MS);
        end_ms.saturating_sub(span_ms).min(self.cursor_ms.unwrap_or(u64::MAX))..end_ms
    }

    /// Divides `shown` into equal periods, oldest first: at least one, and at most `count`.
    pub fn loads(&self, live: &MetricsHistory, shown: &Range<u64>, count: usize) -> Vec<Load<'_>> {
        let Range { start, end } = *shown;
        self.loads_until(live, end, end - start, count.min(((end - start) / SLOT_MIN_MS) as usize).max(1))
    }

    /// The load during the cursor's period, or else the current one.
    pub fn selected(&self, live: &MetricsHistory) -> Load<'_> {
        match self.period() {
            Some(it) => self.loads_until(live, it.to_ms, it.to_ms - it.from_ms, 1).remove(0),
            None => Load {
                requests: Some(live.sum(self.now_ms, CURRENT_WINDOW_MS)).filter(|slot| !slot.is_unknown()),
                ..self.loads_until(live, self.now_ms, CURRENT_WINDOW_MS, 1).remove(0)
            },
        }
    }

    fn loads_until(&self, live: &MetricsHistory, end_ms: u64, span_ms: u64, count: usize) -> Vec<Load<'_>> {
        let start_of = |slot: usize| end_ms.saturating_sub(span_ms) + span_ms * slot as u64 / count as u64;
        let load = |(n, mut slot): (usize, TimeSlot)| {
            let (from_ms, to_ms) = (start_of(n), start_of(n + 1));
            // The live samples are finer, so the stored points replace them only if they cover less than half.
            if slot.lasted_ms() * 2 < to_ms - from_ms {
                let mut stored = TimeSlot::default();
                self.points(from_ms, to_ms).for_each(|step| stored.add_stored(step));
                slot = std::cmp::max_by_key(stored, slot, TimeSlot::lasted_ms);
            }
            Load {
                requests: Some(slot).filter(|slot| !slot.is_unknown()),
                stored: self.points(from_ms.saturating_sub(STORE_DELAY_MS), to_ms).last(),
            }
        };
        live.slots(end_ms, span_ms, count).into_iter().enumerate().map(load).collect()
    }

    /// The stored points that overlap a period, without the empty ones.
    fn points(&self, from_ms: u64, to_ms: u64) -> impl Iterator<Item = &LoadStep> {
        let overlapping = self.load.iter().flat_map(move |StoredLoad { window, points, .. }| {
            let [from_ms, to_ms] = [from_ms, to_ms].map(|ms| ms.saturating_sub(window.start_ms));
            points
                .iter()
                .take(to_ms.div_ceil(window.step_ms) as usize)
                .skip((from_ms / window.step_ms) as usize)
        });
        overlapping.filter(|step| step.covered_ms > 0)
    }

    /// Formats a time in UTC, with the day if that is not today.
    pub fn clock(&self, at_ms: u64) -> String {
        let text = datetime(at_ms).replace('T', " ");
        text[if at_ms / DAY_MS == self.now_ms / DAY_MS { 11..19 } else { 5..16 }].to_owned()
    }

    /// The command that lists the events of the window.
    pub fn command(&self) -> String {
        let [since, until] = [self.end_ms().saturating_sub(self.window_ms()), self.end_ms()].map(datetime);
        format!("nomad events --since {since} --until {until}")
    }
}

/// Reads what the timeline shows now.
pub fn load_once(client: &Client, timeline: &Timeline) -> impl Future<Output = Update> + use<> {
    let (client, now_ms, period) = (client.clone(), timeline.now_ms, timeline.period());
    let span_ms = timeline.window_ms() + STORE_DELAY_MS;
    let window = Window::covering(NODE_RESOLUTIONS, now_ms, timeline.end_ms(), span_ms, POINTS);
    let from_ms = timeline.read_at_ms.saturating_sub(OVERLAP_MS).max(now_ms.saturating_sub(REACH_MS));
    let query = EventQuery {
        from_ms,
        limit: EVENTS_MAX,
        omits_leaders: true,
        includes_audit: true,
        ..EventQuery::default()
    };
    let oldest = timeline.recent.get(EVENTS_MAX as usize - 1);
    let lacks_events = oldest.is_some_and(|event| event.at_ms >= window.start_ms);
    async move {
        let list = |query| events::list(&client, query, MEMBER_TIMEOUT);
        let moment = async {
            let period = period?;
            let until_cursor = EventQuery { from_ms: 0, before_ms: Some(period.to_ms + 1), ..query.clone() };
            let earlier =
                if lacks_events { list(until_cursor).await.ok()?.result.events } else { Vec::new() };
            Some(Moment {
                period,
                clients: events::past_clients(&client, period).await.ok()?,
                events: earlier,
            })
        };
        let (load, recent, moment) = tokio::join!(events::load(&client, window), list(query.clone()), moment);
        let load = load.ok().map(|(points, missing)| StoredLoad {
            window,
            points,
            missing: missing.into_iter().map(|(node, _)| node).collect(),
        });
        Update { load, events: recent.ok().map(|outcome| (now_ms, outcome.result.events)), moment }
    }
}

/// Keeps a timeline current.
pub struct Loader {
    client: Client,
    /// The window and the cursor of the read in progress, and of the last complete one.
    reading: Slot<(isize, Option<u64>), Update>,
    read: Option<(isize, Option<u64>)>,
}

impl Loader {
    pub fn new(client: Client) -> Loader {
        Loader { client, reading: Slot::empty(), read: None }
    }

    /// Reads at once if the window or the cursor has changed, and otherwise after an interval. This method is
    /// cancel-safe.
    pub async fn next(&mut self, timeline: &Timeline) -> Update {
        if timeline.now_ms == 0 {
            return pending().await;
        }
        let view = (timeline.zoom, timeline.cursor_ms);
        let delay = if self.read == Some(view) { REFRESH_INTERVAL } else { Duration::ZERO };
        self.reading.sync(Some(&view), |_| {
            let update = load_once(&self.client, timeline);
            async move {
                tokio::time::sleep(delay).await;
                update.await
            }
        });
        let update = self.reading.response().await;
        self.read = Some(view);
        update
    }
}
