//! The time series of samples and events that the monitor has received, for at most the last hour.
//!
//! Percentiles are computed from merged histograms, so they are valid for any window. The history survives a
//! change of the meta leader, although the new leader has no earlier samples.

use std::collections::VecDeque;

use nodenomad_model::reports::latency;
use nodenomad_model::wire::LoadStep;
use nodenomad_net::wire::{Event, EventKind, LoadSample, MonitorReply};

/// Maximum numbers of samples and events to keep.
const SAMPLES_MAX: usize = 3600;
const EVENTS_MAX: usize = 1000;
/// The window over which current values are computed, in milliseconds.
pub const CURRENT_WINDOW_MS: u64 = 5_000;

/// The samples and events received so far.
#[derive(Clone, Debug, Default)]
pub struct MetricsHistory {
    term: u64,
    moment: u64,
    event: u64,
    reported_by: u64,
    samples: VecDeque<LoadSample>,
    events: VecDeque<Event>,
    /// When monitoring started, according to the cluster's clock.
    started_ms: Option<u64>,
    /// The peak rates, for the exit summary.
    pub peak: Rates,
}

/// Requests per second.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Rates {
    pub reads: u64,
    pub writes: u64,
}

/// The merged samples of one part of a time window.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TimeSlot {
    lasted_ms: u64,
    pub read_counts: Vec<u64>,
    pub write_counts: Vec<u64>,
}

impl MetricsHistory {
    /// The position for the next request: the term, the last sample number and the last event number.
    pub fn position(&self) -> (u64, u64, u64) {
        (self.term, self.moment, self.event)
    }

    /// Adds the samples and events of a response.
    pub fn record(&mut self, response: &MonitorReply) {
        self.started_ms.get_or_insert(response.now_ms);
        let is_new_term = self.term != response.term;
        if is_new_term {
            // The new meta leader may not know its predecessor, so record the leader change here.
            if self.reported_by != 0 && self.reported_by != response.node {
                let (kind, node, node_before) =
                    (EventKind::EventLeader.into(), response.node, self.reported_by);
                self.push_event(Event {
                    kind,
                    node,
                    node_before,
                    at_ms: response.now_ms,
                    ..Event::default()
                });
            }
            (self.term, self.moment, self.event) = (response.term, 0, 0);
        }
        self.reported_by = response.node;
        let last_ms = self.samples.back().map_or(0, |moment| moment.at_ms);
        let known = self.moment;
        for moment in response.moments.iter().filter(|one| one.number > known) {
            self.moment = moment.number;
            // A new leader may report seconds that the history already covers.
            if moment.at_ms > last_ms || !is_new_term {
                self.samples.push_back(moment.clone());
            }
        }
        let known = self.event;
        for event in response.events.iter().filter(|one| one.number > known) {
            self.event = event.number;
            self.push_event(*event);
        }
        while self.samples.len() > SAMPLES_MAX {
            self.samples.pop_front();
        }
        let now = self.rates(response.now_ms);
        self.peak.reads = self.peak.reads.max(now.reads);
        self.peak.writes = self.peak.writes.max(now.writes);
    }

    fn push_event(&mut self, event: Event) {
        if self.events.len() == EVENTS_MAX {
            self.events.pop_front();
        }
        self.events.push_back(event);
    }

    /// Divides the window of `span_ms` that ends at `end_ms` into `count` equal slots, oldest first.
    pub fn slots(&self, end_ms: u64, span_ms: u64, count: usize) -> Vec<TimeSlot> {
        let begin_ms = end_ms.saturating_sub(span_ms);
        let mut slots = vec![TimeSlot::default(); count];
        if count == 0 {
            return slots;
        }
        for moment in self.samples.iter().rev().take_while(|one| one.at_ms > begin_ms) {
            let at = (moment.at_ms - begin_ms - 1) as usize * count / span_ms.max(1) as usize;
            if let Some(slot) = slots.get_mut(at) {
                slot.add(moment);
            }
        }
        slots
    }

    /// Merges all samples of a window.
    pub fn sum(&self, end_ms: u64, span_ms: u64) -> TimeSlot {
        self.slots(end_ms, span_ms, 1).pop().unwrap_or_default()
    }

    /// The samples that were taken after `after_ms`, oldest first, each with its time.
    pub fn samples(&self, after_ms: u64) -> impl Iterator<Item = (u64, TimeSlot)> {
        self.samples.iter().filter(move |sample| sample.at_ms > after_ms).map(|sample| {
            let mut slot = TimeSlot::default();
            slot.add(sample);
            (sample.at_ms, slot)
        })
    }

    /// The current request rates.
    pub fn rates(&self, now_ms: u64) -> Rates {
        self.sum(now_ms, CURRENT_WINDOW_MS).rates()
    }

    /// The events in a window, newest first.
    pub fn events(&self, end_ms: u64, span_ms: u64) -> impl Iterator<Item = &Event> {
        let begin_ms = end_ms.saturating_sub(span_ms);
        self.events.iter().rev().filter(move |event| event.at_ms > begin_ms && event.at_ms <= end_ms)
    }

    /// The number of leader changes since monitoring started.
    pub fn leader_changes(&self) -> usize {
        let started_ms = self.started_ms.unwrap_or(0);
        let changes = self.events.iter().filter(|event| event.kind() == EventKind::EventLeader);
        changes.filter(|event| event.at_ms >= started_ms).count()
    }
}

impl TimeSlot {
    fn add(&mut self, moment: &LoadSample) {
        self.lasted_ms += moment.lasted_ms;
        latency::add(&mut self.read_counts, &moment.read_counts);
        latency::add(&mut self.write_counts, &moment.write_counts);
    }

    /// Adds a step of the stored history.
    pub fn add_stored(&mut self, step: &LoadStep) {
        self.lasted_ms += step.covered_ms;
        latency::add(&mut self.read_counts, &step.read_counts);
        latency::add(&mut self.write_counts, &step.write_counts);
    }

    /// The time that the samples cover, in milliseconds.
    pub fn lasted_ms(&self) -> u64 {
        self.lasted_ms
    }

    /// Whether the slot has no samples.
    pub fn is_unknown(&self) -> bool {
        self.lasted_ms == 0
    }

    pub fn rates(&self) -> Rates {
        let per_s = |counts: &[u64]| counts.iter().sum::<u64>() * 1000 / self.lasted_ms.max(1);
        Rates { reads: per_s(&self.read_counts), writes: per_s(&self.write_counts) }
    }

    /// The merged latency histogram of reads and writes.
    pub fn counts(&self) -> Vec<u64> {
        let mut all = self.read_counts.clone();
        latency::add(&mut all, &self.write_counts);
        all
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn response(node: u64, term: u64, now_ms: u64, numbers: std::ops::RangeInclusive<u64>) -> MonitorReply {
        let first = *numbers.end();
        let moment = |number| LoadSample {
            number,
            at_ms: now_ms - (first - number) * 1000,
            lasted_ms: 1000,
            read_counts: vec![number],
            write_counts: vec![0, 1],
        };
        MonitorReply { node, term, now_ms, moments: numbers.map(moment).collect(), ..MonitorReply::default() }
    }

    #[test]
    fn window_is_divided_into_equal_slots() {
        let mut history = MetricsHistory::default();
        history.record(&response(1, 2, 100_000, 1..=10));
        let slots = history.slots(100_000, 20_000, 4);
        assert!(slots[0].is_unknown() && slots[1].is_unknown());
        assert_eq!((&slots[2].read_counts[..], &slots[3].read_counts[..]), (&[15][..], &[40][..]));
        assert_eq!(slots[3].rates(), Rates { reads: 8, writes: 1 });
        assert_eq!(slots[3].counts(), [40, 5]);
        assert_eq!(history.position(), (2, 10, 0));
    }

    #[test]
    fn history_continues_across_a_meta_leader_change() {
        let mut history = MetricsHistory::default();
        history.record(&response(1, 2, 100_000, 1..=3));
        // The same response arrives again.
        history.record(&response(1, 2, 100_000, 1..=3));
        history.record(&response(2, 3, 102_000, 1..=1));
        assert_eq!((history.samples.len(), history.position()), (4, (3, 1, 0)));
        let events: Vec<_> =
            history.events(102_000, 60_000).map(|e| (e.shard, e.node, e.node_before)).collect();
        assert_eq!((events, history.leader_changes()), (vec![(0, 2, 1)], 1));
    }

    #[test]
    fn history_keeps_one_hour() {
        let mut history = MetricsHistory::default();
        history.record(&response(1, 1, 10_000_000, 1..=5000));
        assert_eq!(history.samples.len(), SAMPLES_MAX);
        assert!(history.slots(0, 0, 0).is_empty() && history.slots(5, 0, 3).len() == 3);
    }
}
