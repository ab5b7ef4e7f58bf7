//! Notices a p99 latency that is far above its usual value.
//!
//! The usual value is the lower quartile of the p99 in the 10-second slots of the last hour, so a spike stays a spike
//! until it fills three quarters of the samples. A new meta leader starts without samples.

use nodenomad_model::reports::latency::FINE;

use super::history::{CURRENT_WINDOW_MS, MetricsHistory, TimeSlot};
use super::humanize::short_ms;
use super::message::{HealthMessage, Topic};
use super::severity::Severity;

const BASELINE_MS: u64 = 3_600_000;
const BASELINE_SLOTS: usize = 360;
/// The baseline needs this many slots, each with this many requests.
const SLOTS_MIN: usize = 3;
const SLOT_REQUESTS_MIN: u64 = 50;
/// A spike is at least this many times the usual p99, and at least this many microseconds.
const FACTOR: u64 = 5;
const P99_MIN_US: u64 = 50_000;
/// At a low rate, the p99 is one request. A spike needs this many slow ones.
const SLOW_REQUESTS_MIN: u64 = 5;

/// Reports the reads or the writes, whichever are slower.
pub(crate) fn find(history: &MetricsHistory, now_ms: u64) -> Option<HealthMessage> {
    let current = history.sum(now_ms, CURRENT_WINDOW_MS);
    let earlier = history.slots(now_ms.saturating_sub(CURRENT_WINDOW_MS), BASELINE_MS, BASELINE_SLOTS);
    let spike = |name: &'static str, counts: fn(&TimeSlot) -> &Vec<u64>| {
        let busy = earlier.iter().map(counts).filter(|it| it.iter().sum::<u64>() >= SLOT_REQUESTS_MIN);
        let mut known: Vec<u64> = busy.map(|it| FINE.percentile_us(it, 990)).collect();
        known.sort_unstable();
        let usual_us = *known.get(known.len() / 4).filter(|_| known.len() >= SLOTS_MIN)?;
        let limit_us = usual_us.saturating_mul(FACTOR).max(P99_MIN_US);
        let slow = counts(&current).iter().enumerate().filter(|(n, _)| FINE.bound_us(*n) > limit_us);
        let slow: u64 = slow.map(|(_, count)| count).sum();
        let p99_us = FINE.percentile_us(counts(&current), 990);
        (p99_us >= limit_us && slow >= SLOW_REQUESTS_MIN).then_some((p99_us, usual_us, name))
    };
    let (p99_us, usual_us, name) =
        spike("read", |it| &it.read_counts).max(spike("write", |it| &it.write_counts))?;
    let text = format!("{name} p99 is {} ms, usually {} ms", short_ms(p99_us), short_ms(usual_us));
    Some(HealthMessage::new(Topic::Latency, Severity::Warning, text, "nomad clients"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use nodenomad_net::wire::{LoadSample, MonitorReply};

    /// Each phase has its seconds, its fast reads per second, and the bucket and the rate of its slow reads.
    fn text(phases: &[(u64, u64, usize, u64)]) -> Option<String> {
        let seconds = phases.iter().flat_map(|phase| (0..phase.0).map(move |_| *phase));
        let sample = |(number, (_, fast, bucket, slow)): (u64, (u64, u64, usize, u64))| {
            let mut read_counts = vec![0; 16];
            read_counts[4] = fast;
            read_counts[bucket] += slow;
            let at_ms = BASELINE_MS + number * 1000;
            LoadSample { number, at_ms, lasted_ms: 1000, read_counts, write_counts: Vec::new() }
        };
        let moments: Vec<LoadSample> = (1..).zip(seconds).map(sample).collect();
        let now_ms = moments.last().unwrap().at_ms;
        let mut history = MetricsHistory::default();
        history.record(&MonitorReply { term: 1, now_ms, moments, ..MonitorReply::default() });
        find(&history, now_ms).map(|message| message.text)
    }

    #[test]
    fn spike_needs_a_baseline_a_margin_and_several_slow_requests() {
        let (calm, slow) = (|seconds| (seconds, 100, 0, 0), |seconds| (seconds, 90, 13, 10));
        assert_eq!(text(&[calm(60), slow(5)]).unwrap(), "read p99 is 778 ms, usually 1.6 ms");
        assert!(text(&[calm(60), slow(120)]).is_some(), "a lasting spike is not usual");
        assert_eq!(text(&[calm(60), slow(60), calm(5)]), None, "it has ended");
        assert_eq!(text(&[calm(10), slow(5)]), None, "there is no baseline");
        assert_eq!(text(&[slow(600)]), None, "the reads are always this slow");
        assert_eq!(text(&[calm(60), (5, 90, 8, 10)]), None, "25 ms harm nobody");
        assert_eq!(text(&[calm(60), (4, 10, 0, 0), (1, 10, 13, 1)]), None, "one request was slow");
    }
}
