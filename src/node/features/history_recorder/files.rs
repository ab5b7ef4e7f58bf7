//! The ring files of the history, and how records are added to them and read from them.
//!
//! | file in `history/` | records | numbered by |
//! |---|---|---|
//! | `load-<step>s` | `LoadStep` of the node | step since 1970 |
//! | `shards/<shard>-<step>s` | `LoadStep` of a shard | step since 1970 |
//! | `clients` | `PastClients` | minute since 1970 |
//! | `events` | `TimelineEvent`, except those in `leaders` | order of arrival |
//! | `leaders` | `TimelineEvent` of a user shard's leader change | order of arrival |
//!
//! A measurement is added to the stored step at each resolution, so downsampling needs no state in memory. Leader
//! changes have their own file, because one restart can cause thousands, which must not displace operators' actions.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use nodenomad_machine::disk::{Disk, EntryMetadata};
use nodenomad_model::id::{NodeId, ShardId};
use nodenomad_model::reason::fits;
use nodenomad_model::reports::load_history::{NODE_RESOLUTIONS, Resolution, SHARD_RESOLUTIONS, Window};
use nodenomad_model::reports::timeline::{
    CLASS_SPLIT_REASON, NewestEvents, PAGE_EVENTS_MAX, START_KIND, start_events,
};
use nodenomad_model::wire::{LoadStep, TimelineEvent};
use nodenomad_net::wire::{EventQuery, PastClient, PastClientQuery, PastClients};
use prost::Message;

use super::ring_file::RingLayout;

/// The number of events, and the number of leader changes, that a node keeps.
pub const EVENTS_MAX: u64 = 50_000;
/// The history is not written while fewer bytes than this are free on the disk.
pub const FREE_MIN_BYTES: u64 = 64 << 20;
/// The heaviest clients are stored for each minute of two weeks.
pub const CLIENTS_RESOLUTION: Resolution = NODE_RESOLUTIONS[1];
/// The room for one minute's clients in their slot. With long names, the lightest do not fit.
const CLIENTS_MAX_BYTES: usize = 480;
/// A longer reason or user name is truncated, so that the event fits into its slot.
const TEXT_MAX_BYTES: usize = 160;

const DIR: &str = "history";
const SHARDS_DIR: &str = "history/shards";

/// A change of the history files.
pub(super) enum Update {
    /// Measurements of the node or of shards, each with the time at which it started.
    Load(Vec<(Option<ShardId>, u64, LoadStep)>),
    /// The heaviest clients of the minute that contains this time.
    Clients(u64, Vec<PastClient>),
    /// This node has started at this time. It must be the writer's first update.
    Started(u64, NodeId),
    Events(Vec<TimelineEvent>),
    /// All open alerts, and those that have just ended.
    Alerts(Vec<TimelineEvent>),
    /// Removes the files of shards that have no data left at this wall-clock time.
    Expire {
        wall_ms: u64,
    },
}

/// Writes the history files. A node has one writer.
pub(super) struct HistoryWriter {
    disk: Arc<dyn Disk>,
    /// The number of the next record in `events` and in `leaders`, once the file has been scanned.
    next: [Option<u64>; 2],
    /// The record numbers of the open alerts, by start and text.
    open_alerts: BTreeMap<(u64, String), u64>,
}

#[derive(Clone, Copy)]
enum EventFile {
    Events,
    Leaders,
}

impl EventFile {
    fn layout(self) -> RingLayout {
        let (name, slot_bytes) = match self {
            EventFile::Events => ("events", 512),
            EventFile::Leaders => ("leaders", 128),
        };
        RingLayout { path: Path::new(DIR).join(name), slots: EVENTS_MAX, slot_bytes }
    }
}

pub(super) fn resolutions(shard: Option<ShardId>) -> &'static [Resolution] {
    if shard.is_some() { SHARD_RESOLUTIONS } else { NODE_RESOLUTIONS }
}

fn load_layout(shard: Option<ShardId>, resolution: Resolution) -> RingLayout {
    let step_s = resolution.step_ms / 1000;
    let (path, slot_bytes) = match shard {
        None => (Path::new(DIR).join(format!("load-{step_s}s")), 256),
        Some(shard) => (Path::new(SHARDS_DIR).join(format!("{shard}-{step_s}s")), 48),
    };
    RingLayout { path, slots: resolution.steps(), slot_bytes }
}

fn clients_layout() -> RingLayout {
    RingLayout { path: Path::new(DIR).join("clients"), slots: CLIENTS_RESOLUTION.steps(), slot_bytes: 512 }
}

impl HistoryWriter {
    pub fn new(disk: Arc<dyn Disk>) -> HistoryWriter {
        HistoryWriter { disk, next: [None; 2], open_alerts: BTreeMap::new() }
    }

    pub fn apply(&mut self, update: Update) -> io::Result<()> {
        match update {
            Update::Expire { wall_ms } => self.remove_expired(wall_ms),
            _ if self.disk.free_bytes()? < FREE_MIN_BYTES => Err(io::ErrorKind::StorageFull.into()),
            Update::Load(all) => {
                all.iter().try_for_each(|(shard, at_ms, load)| self.add_load(*shard, *at_ms, load))
            }
            Update::Clients(at_ms, clients) => {
                let mut minute = PastClients { clients };
                while minute.encoded_len() > CLIENTS_MAX_BYTES {
                    minute.clients.pop();
                }
                clients_layout()
                    .open_or_create(&*self.disk)?
                    .write(at_ms / CLIENTS_RESOLUTION.step_ms, &minute)
            }
            Update::Started(at_ms, node) => {
                let kinds = vec![START_KIND.to_owned()];
                let query = EventQuery { kinds, limit: 1, omits_leaders: true, ..EventQuery::default() };
                let last = read_events(&*self.disk, &query, at_ms)?.pop();
                let (has_run, release) = (self.disk.exists(Path::new(DIR))?, env!("CARGO_PKG_VERSION"));
                self.apply(Update::Events(start_events(at_ms, node, release, has_run, last.as_ref())))
            }
            Update::Events(events) => events.into_iter().try_for_each(|event| self.append(event).map(drop)),
            Update::Alerts(alerts) => self.update_alerts(alerts),
        }
    }

    fn add_load(&self, shard: Option<ShardId>, at_ms: u64, load: &LoadStep) -> io::Result<()> {
        for resolution in resolutions(shard) {
            let ring = load_layout(shard, *resolution).open_or_create(&*self.disk)?;
            let (step, mut sum) = (at_ms / resolution.step_ms, LoadStep::default());
            ring.read(step..step + 1, |_, stored| sum = stored)?;
            sum.add_later(load);
            ring.write(step, &sum)?;
        }
        Ok(())
    }

    /// Returns the number of the new record.
    fn append(&mut self, mut event: TimelineEvent) -> io::Result<u64> {
        for text in [&mut event.reason, &mut event.user] {
            text.truncate(text.floor_char_boundary(TEXT_MAX_BYTES));
        }
        let file = if event.is_leader_change() { EventFile::Leaders } else { EventFile::Events };
        let ring = file.layout().open_or_create(&*self.disk)?;
        let next = &mut self.next[file as usize];
        let mut number = next.unwrap_or(0);
        if next.is_none() {
            ring.read(0..u64::MAX, |stored, ()| number = number.max(stored + 1))?;
        }
        ring.write(number, &event)?;
        *next = Some(number + 1);
        Ok(number)
    }

    /// An alert keeps its slot while it lasts, unless the ring wraps in the meantime.
    fn update_alerts(&mut self, alerts: Vec<TimelineEvent>) -> io::Result<()> {
        let ring = EventFile::Events.layout().open_or_create(&*self.disk)?;
        let mut open = BTreeMap::new();
        for alert in alerts {
            let (key, is_open) = ((alert.at_ms, alert.text.clone()), alert.is_open());
            let next = self.next[EventFile::Events as usize].unwrap_or(0);
            let number = match self.open_alerts.get(&key).filter(|number| **number + EVENTS_MAX >= next) {
                Some(number) => ring.write(*number, &alert).map(|()| *number)?,
                None => self.append(alert)?,
            };
            open.extend(is_open.then_some((key, number)));
        }
        self.open_alerts = open;
        Ok(())
    }

    fn remove_expired(&self, wall_ms: u64) -> io::Result<()> {
        let dir = Path::new(SHARDS_DIR);
        let kept_ms = SHARD_RESOLUTIONS.iter().map(|resolution| resolution.kept_ms).max().unwrap_or(0);
        for name in if self.disk.exists(dir)? { self.disk.list(dir)? } else { Vec::new() } {
            let path = dir.join(name);
            if let EntryMetadata::File { modified_at_ms, .. } = self.disk.metadata(&path)?
                && wall_ms.saturating_sub(modified_at_ms) > kept_ms
            {
                self.disk.remove(&path)?;
            }
        }
        Ok(())
    }
}

/// Sums the stored `steps` of one resolution into the points of a window.
pub(super) fn read_load(
    disk: &dyn Disk,
    shard: Option<ShardId>,
    window: Window,
    resolution: Resolution,
    steps: Range<u64>,
) -> io::Result<Vec<LoadStep>> {
    let mut points = vec![LoadStep::default(); window.points as usize];
    let Some(ring) = load_layout(shard, resolution).open(disk)? else { return Ok(points) };
    // If the window is longer than the ring, the slots are not visited in the order of time.
    let mut newest_steps = vec![0; points.len()];
    ring.read(steps, |step, mut load: LoadStep| {
        let Some(point) = window.point_at(step * resolution.step_ms) else { return };
        if step < newest_steps[point] {
            std::mem::swap(&mut points[point], &mut load);
        }
        points[point].add_later(&load);
        newest_steps[point] = newest_steps[point].max(step);
    })?;
    Ok(points)
}

/// Sums the stored minutes of a period.
pub(super) fn read_clients(disk: &dyn Disk, period: PastClientQuery) -> io::Result<Vec<PastClient>> {
    let (mut sum, step_ms) = (PastClients::default(), CLIENTS_RESOLUTION.step_ms);
    if let Some(ring) = clients_layout().open(disk)? {
        let minutes = period.from_ms / step_ms..period.to_ms / step_ms + 1;
        ring.read(minutes, |_, minute: PastClients| sum.add(minute.clients))?;
    }
    Ok(sum.clients)
}

/// Returns the newest events that match the query, newest first.
pub(super) fn read_events(
    disk: &dyn Disk,
    query: &EventQuery,
    now_ms: u64,
) -> io::Result<Vec<TimelineEvent>> {
    // One more than a page, from which the caller learns that another page follows.
    let mut newest = NewestEvents::new((query.limit as usize).min(PAGE_EVENTS_MAX + 1));
    for file in [EventFile::Events].into_iter().chain((!query.omits_leaders).then_some(EventFile::Leaders)) {
        let Some(ring) = file.layout().open(disk)? else { continue };
        ring.read(0..u64::MAX, |_, mut event: TimelineEvent| {
            event.expire(now_ms);
            // Release 0.5.0 stored the prefix of the class.
            if fits("the class {} of `{}", &event.reason) {
                CLASS_SPLIT_REASON.clone_into(&mut event.reason);
            }
            if query.selects(&event) {
                newest.add(event);
            }
        })?;
    }
    Ok(newest.into_vec())
}
