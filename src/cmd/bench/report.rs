//! The benchmark report: a table, a latency histogram and JSON.
//!
//! The JSON field names are a stable interface. The table fits in 80 columns.

use std::collections::{BTreeMap, VecDeque};

use hdrhistogram::Histogram;
use serde::Serialize;

use crate::bench::available::AvailableReport;
use crate::bench::history::CheckResult;
use crate::bench::tally::{OpStats, Tally};
use crate::bench::verify::VerifyResult;
use crate::bench::workload::{OpKind, Workload};
use crate::output::{format, table};
use nodenomad_model::wording::counted;

/// Maximum number of bars in the histogram.
const BARS_MAX: usize = 12;
/// Width of the longest bar, in characters.
const BAR_COLUMNS: f64 = 36.0;
/// A bucket at either end with less than this share of the operations is merged into its neighbor.
const TAIL_SHARE: f64 = 0.000_5;

/// The configuration of a run.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct BenchConfig {
    #[serde(serialize_with = "serialize_name")]
    pub workload: Workload,
    pub clients: u64,
    pub connections: u64,
    pub keys: u64,
    pub value_bytes: usize,
    pub half_random: bool,
    /// The target rate in operations per second. Absent in a closed loop.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rate: Option<f64>,
    /// The Zipfian skew, if `--zipf` was given.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub zipf: Option<f64>,
}

/// The results of a run.
#[derive(Serialize)]
pub struct BenchReport {
    #[serde(flatten)]
    pub setting: BenchConfig,
    pub seconds: f64,
    #[serde(flatten)]
    pub total: OperationResults,
    /// The start time of the slowest operation, in seconds since measurement began. Absent if no operation
    /// completed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub longest_after_s: Option<f64>,
    pub operations: BTreeMap<&'static str, OperationResults>,
    /// True if the run was stopped early.
    pub cut_short: bool,
    /// With `--rate`, the number of operations that were due but never started, because no client was idle.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub not_begun: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub verified: Option<VerifyResult>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub checked: Option<CheckResult>,
    /// Present if the prefix has `writes=available`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub available: Option<AvailableReport>,
    /// The sum of all account balances after the transfers. It must be 0.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub balance: Option<i64>,
    #[serde(skip)]
    order: Vec<&'static str>,
    #[serde(skip)]
    latency_us: Histogram<u32>,
}

/// The results for one operation type, or for all types together.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct OperationResults {
    /// Number of completed operations.
    pub ops: u64,
    pub errors: u64,
    /// The part of `errors` that has the reason `overloaded`. Redis errors have no reason.
    pub overloaded: u64,
    pub unknown: u64,
    pub ops_per_s: f64,
    pub latency_us: Latency,
    /// Number of completed writes whose condition did not hold.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub condition_failed: Option<u64>,
    #[serde(flatten)]
    pub tried: Option<TxnResults>,
}

/// The numbers of completed transactions that committed and that aborted on a conflict.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub struct TxnResults {
    pub commits: u64,
    pub commits_per_s: f64,
    pub aborts: u64,
    pub aborted_percent: f64,
}

/// Latency percentiles of completed operations, in microseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct Latency {
    pub p50: u64,
    pub p95: u64,
    pub p99: u64,
    pub p999: u64,
    pub max: u64,
}

impl BenchReport {
    pub fn new(setting: BenchConfig, seconds: f64, tally: &Tally) -> BenchReport {
        let empty = OpStats::default();
        let of = |kind: OpKind| tally.counts().find(|(other, _)| *other == kind).map(|(_, count)| count);
        let kinds: Vec<OpKind> = OpKind::ALL.into_iter().filter(|kind| setting.workload.has(*kind)).collect();
        let operations = kinds.iter().map(|kind| {
            let count = of(*kind).unwrap_or(&empty);
            let condition_failed = (*kind == OpKind::Cas).then_some(count.condition_failed);
            let tried = kind.is_transaction().then(|| TxnResults::new(count, seconds));
            (
                kind.name(),
                OperationResults { condition_failed, tried, ..OperationResults::new(count, seconds) },
            )
        });
        let total = tally.total();
        BenchReport {
            setting,
            seconds: rounded(seconds),
            total: OperationResults::new(&total, seconds),
            longest_after_s: (total.completed() > 0).then(|| rounded(total.slowest.after.as_secs_f64())),
            operations: operations.collect(),
            cut_short: false,
            not_begun: None,
            verified: None,
            checked: None,
            available: None,
            balance: None,
            order: kinds.iter().map(|kind| kind.name()).collect(),
            latency_us: total.latency_us,
        }
    }

    /// Formats the report as text. `columns` is the terminal's width, or `None` for a pipe.
    pub fn text(&self, columns: Option<u16>) -> String {
        let mut text = self.heading();
        let header = [">", ">OPS", ">OPS/S", ">ERR", ">UNKN", ">P50", ">P95", ">P99", ">P99.9", ">MAX"];
        let header = [&["OPERATION"], &header[1..]].concat();
        let mut rows: Vec<_> = self.order.iter().map(|name| self.operations[name].row(name)).collect();
        if rows.len() > 1 {
            rows.push(self.total.row("all"));
        }
        text += &format!("\n{}", table::render(columns, &header, rows));
        text += &format_histogram(&self.latency_us);
        text += "\n";
        text += &self.remarks().iter().map(|line| format!("{line}\n")).collect::<String>();
        text.trim_end().to_owned()
    }

    fn heading(&self) -> String {
        let BenchConfig { workload, clients, connections, keys, value_bytes, half_random, rate, zipf } =
            self.setting;
        let kind = if half_random { "half-random " } else { "" };
        let over = if connections > 1 { format!(" over {connections} connections") } else { String::new() };
        let pace = rate.map_or("closed loop".to_owned(), |rate| format!("target rate {rate}/s"));
        let chosen = zipf.map_or(String::new(), |theta| format!(", zipfian {theta}"));
        format!(
            "{}: {}{over}, {pace}\n{}{chosen}, {kind}values of {value_bytes} B, {} s measured\n",
            workload.name(),
            counted(clients, "client", "clients"),
            counted(keys, "key", "keys"),
            self.seconds,
        )
    }

    fn remarks(&self) -> Vec<String> {
        let mut lines = Vec::new();
        if self.cut_short {
            lines.push("stopped early: these results are partial".to_owned());
        }
        if let Some(after_s) = self.longest_after_s {
            lines.push(format!("the slowest operation started {after_s:.1} s into the measurement"));
        }
        if self.total.overloaded > 0 {
            let operations = counted(self.total.overloaded, "operation", "operations");
            lines.push(format!("{operations} failed because the cluster was overloaded"));
        }
        // Up to one operation per client can be pending at the end of any run.
        if let Some(late) = self.not_begun.filter(|late| *late > self.setting.clients) {
            lines.push(format!(
                "{} scheduled operations never started: the target rate was too high",
                format::count(late),
            ));
        }
        if let Some(failed) =
            self.operations.get("cas").and_then(|cas| cas.condition_failed).filter(|n| *n > 0)
        {
            lines.push(format!(
                "{} did not hold (completed without a change)",
                counted(failed, "condition", "conditions")
            ));
        }
        let tried = self.order.iter().filter_map(|name| self.operations[name].tried);
        lines.extend(tried.map(|TxnResults { commits_per_s, aborts, aborted_percent, .. }| {
            let (rate, aborts) = (format::count(commits_per_s as u64), format::count(aborts));
            format!("{rate} commits/s; {aborts} aborted on conflict ({aborted_percent:.1}%)")
        }));
        if self.balance == Some(0) {
            lines.push("no money was lost or created".to_owned());
        }
        lines.extend(self.verified.iter().flat_map(VerifyResult::summary_lines));
        lines.extend(self.available.iter().flat_map(AvailableReport::summary_lines));
        lines.extend(self.checked.iter().flat_map(CheckResult::summary_lines));
        lines
    }
}

impl OperationResults {
    fn new(count: &OpStats, seconds: f64) -> OperationResults {
        let ops = count.completed();
        let at = |share: f64| {
            let found = count.latency_us.value_at_quantile(share);
            found.min(count.latency_us.max())
        };
        let latency_us = Latency {
            p50: at(0.5),
            p95: at(0.95),
            p99: at(0.99),
            p999: at(0.999),
            max: count.latency_us.max(),
        };
        let ops_per_s = if seconds > 0.0 { rounded(ops as f64 / seconds) } else { 0.0 };
        let OpStats { errors, overloaded, unknown, .. } = *count;
        OperationResults {
            ops,
            errors,
            overloaded,
            unknown,
            ops_per_s,
            latency_us,
            condition_failed: None,
            tried: None,
        }
    }

    fn row(&self, name: &str) -> Vec<String> {
        let Latency { p50, p95, p99, p999, max } = self.latency_us;
        let times =
            [p50, p95, p99, p999, max].map(|us| if self.ops > 0 { format_latency(us) } else { "-".into() });
        let counts = [self.ops, self.ops_per_s as u64, self.errors, self.unknown].map(format::count);
        std::iter::once(name.to_owned()).chain(counts).chain(times).collect()
    }
}

impl TxnResults {
    fn new(count: &OpStats, seconds: f64) -> TxnResults {
        let (commits, aborts) = (count.done, count.condition_failed);
        let share = |part: u64, of: f64| if of > 0.0 { rounded(part as f64 / of) } else { 0.0 };
        TxnResults {
            commits,
            commits_per_s: share(commits, seconds),
            aborts,
            aborted_percent: share(aborts, count.completed() as f64 / 100.0),
        }
    }
}

/// Formats a latency in at most six characters.
fn format_latency(us: u64) -> String {
    let digits = |number: f64, unit: &str| match number {
        ..9.995 => format!("{number:.2}{unit}"),
        ..99.95 => format!("{number:.1}{unit}"),
        _ => format!("{number:.0}{unit}"),
    };
    match us {
        0..1_000 => format!("{us}us"),
        1_000..1_000_000 => digits(us as f64 / 1e3, "ms"),
        _ => digits(us as f64 / 1e6, "s"),
    }
}

/// Draws the latency histogram, with bucket bounds of 1, 2, 5, 10 and so on. Returns an empty string if there
/// are no samples.
fn format_histogram(latency_us: &Histogram<u32>) -> String {
    let all = latency_us.len();
    let steps = buckets(latency_us);
    let Some(most) = steps.iter().map(|(_, count)| *count).max() else { return String::new() };
    let mut text = "\n".to_owned();
    for (at, (edge, count)) in steps.iter().enumerate() {
        let label = match steps.get(at.wrapping_sub(1)) {
            Some((above, _)) if at + 1 == steps.len() => format!("   over {:>5}", format_bound(*above)),
            _ => format!("  below {:>5}", format_bound(*edge)),
        };
        let bar = "█".repeat((*count as f64 / most as f64 * BAR_COLUMNS).round() as usize);
        let share = *count as f64 * 100.0 / all as f64;
        text += format!("{label}  {share:>5.1}%  {:>11}  {bar}", format::count(*count)).trim_end();
        text += "\n";
    }
    text
}

/// Returns the exclusive upper bound and the count of each bucket. Rare values are merged into the buckets at
/// the ends.
fn buckets(latency_us: &Histogram<u32>) -> VecDeque<(u64, u64)> {
    let mut counts: VecDeque<(u64, u64)> = VecDeque::new();
    let mut steps = bucket_bounds();
    for found in latency_us.iter_recorded() {
        while counts.back().is_none_or(|(edge, _)| *edge <= found.value_iterated_to()) {
            let Some(edge) = steps.next() else { break };
            counts.push_back((edge, 0));
        }
        counts.back_mut().expect("the first bucket exists").1 += u64::from(found.count_at_value());
    }
    let rare = (latency_us.len() as f64 * TAIL_SHARE) as u64;
    while let [(_, first), (_, second), .., (_, last)] = *counts.make_contiguous() {
        let least = first.min(last);
        if least > rare && counts.len() <= BARS_MAX {
            break;
        }
        if first == least {
            counts.pop_front();
            counts[0].1 = first + second;
        } else {
            counts.pop_back();
            counts.back_mut().expect("at least two buckets remain").1 += last;
        }
    }
    // If all samples are in one bucket, omit the empty bucket before it.
    if let [(_, 0), _] = *counts.make_contiguous() {
        counts.pop_front();
    }
    counts
}

/// Returns the bucket bounds in microseconds: 1, 2, 5, 10, 20, 50 and so on, up to several hours.
fn bucket_bounds() -> impl Iterator<Item = u64> {
    (0..11).flat_map(|power| [1, 2, 5].map(|digit| digit * 10u64.pow(power)))
}

/// Formats a bucket bound, such as `500us`, `2ms` or `10s`.
fn format_bound(us: u64) -> String {
    match us {
        0..1_000 => format!("{us}us"),
        1_000..1_000_000 => format!("{}ms", us / 1_000),
        _ => format!("{}s", us / 1_000_000),
    }
}

/// Rounds to three decimal places.
fn rounded(number: f64) -> f64 {
    (number * 1e3).round() / 1e3
}

fn serialize_name<S: serde::Serializer>(workload: &Workload, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(workload.name())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::bench::tally::{OpOutcome, OperationError};
    use crate::output::exit::Exit;
    use std::time::Duration;

    fn setting(workload: Workload) -> BenchConfig {
        BenchConfig {
            workload,
            clients: 64,
            connections: 1,
            keys: 100_000,
            value_bytes: 256,
            half_random: false,
            rate: None,
            zipf: None,
        }
    }

    /// Builds the report of a two-second run in which every column has its maximum width.
    fn widest_report() -> BenchReport {
        let mut tally = Tally::default();
        for kind in [OpKind::Get, OpKind::Put, OpKind::Cas, OpKind::Incr, OpKind::Scan] {
            for us in (1..2_000).chain([123_456, 999_999]) {
                tally.record(kind, OpOutcome::Done, Duration::from_secs(us), Duration::from_micros(us * us));
            }
            for _ in 0..1_000 {
                let error = OperationError { exit: Exit::Unknown, because: vec![] };
                tally.record(kind, OpOutcome::Unknown(error.clone()), Duration::ZERO, Duration::ZERO);
                tally.record(kind, OpOutcome::Failed(error), Duration::ZERO, Duration::ZERO);
            }
        }
        BenchReport::new(setting(Workload::Mixed), 2.0, &tally)
    }

    #[test]
    fn report_fits_eighty_columns() {
        let mut report = widest_report();
        report.not_begun = Some(1_000_000);
        report.verified =
            Some(VerifyResult { keys: 1_000_000, acknowledged: 1 << 30, ..VerifyResult::default() });
        let text = report.text(Some(80));
        for line in text.lines() {
            assert!(line.chars().count() <= 80, "{line}\n{text}");
        }
        assert!(text.contains("\nOPERATION") && text.contains("\nall ") && text.contains("█"), "{text}");
        assert_eq!(text.lines().filter(|line| line.starts_with("get ")).count(), 1, "no cell wraps\n{text}");
    }

    #[test]
    fn json_has_documented_fields() {
        let json = serde_json::to_value(widest_report()).unwrap();
        assert_eq!((&json["workload"], &json["clients"]), (&"mixed".into(), &64.into()));
        assert_eq!((&json["value_bytes"], &json["seconds"]), (&256.into(), &2.0.into()));
        assert_eq!(
            (&json["ops"], &json["errors"], &json["unknown"]),
            (&10_005.into(), &5_000.into(), &5_000.into())
        );
        assert_eq!((&json["ops_per_s"], &json["longest_after_s"]), (&5_002.5.into(), &999_999.0.into()));
        let names =
            |value: &serde_json::Value| value.as_object().unwrap().keys().cloned().collect::<Vec<_>>();
        assert_eq!(names(&json["latency_us"]), ["max", "p50", "p95", "p99", "p999"]);
        assert_eq!(names(&json["operations"]), ["cas", "get", "incr", "put", "scan"]);
        assert_eq!(json["operations"]["get"]["ops"], 2_001);
        assert_eq!(json["operations"]["cas"]["condition_failed"], 0);
        let p50 = json["operations"]["get"]["latency_us"]["p50"].as_u64().unwrap();
        assert!((1_000_000..1_010_000).contains(&p50), "{p50}");
    }

    #[test]
    fn report_counts_aborted_transactions() {
        let mut tally = Tally::default();
        for n in 0..8 {
            let outcome = if n % 4 == 0 { OpOutcome::ConditionFailed } else { OpOutcome::Done };
            tally.record(OpKind::Transfer, outcome, Duration::ZERO, Duration::from_millis(1));
        }
        let mut report = BenchReport::new(setting(Workload::Bank), 2.0, &tally);
        report.balance = Some(0);
        let json = serde_json::to_value(&report).unwrap();
        let transfer = &json["operations"]["transfer"];
        assert_eq!((&transfer["commits"], &transfer["aborts"]), (&6.into(), &2.into()));
        assert_eq!((&transfer["commits_per_s"], &transfer["aborted_percent"]), (&3.0.into(), &25.0.into()));
        let text = report.text(Some(80));
        assert!(text.contains("3 commits/s; 2 aborted on conflict (25.0%)\nno money"), "{text}");
        assert!(text.lines().all(|line| line.chars().count() <= 80), "{text}");
    }

    #[test]
    fn empty_run_shows_no_latencies() {
        let report = BenchReport::new(setting(Workload::Put), 0.0, &Tally::default());
        assert_eq!((report.total.ops, report.total.ops_per_s), (0, 0.0));
        assert!(report.text(None).contains("put          0      0    0     0    -"), "{}", report.text(None));
    }

    #[test]
    fn latencies_fit_six_characters() {
        let shown = [0, 999, 1_000, 9_994, 9_996, 99_960, 999_000, 1_234_567, 59_960_000].map(format_latency);
        assert_eq!(shown, ["0us", "999us", "1.00ms", "9.99ms", "10.0ms", "100ms", "999ms", "1.23s", "60.0s"]);
    }

    #[test]
    fn histogram_counts_every_operation() {
        let mut latency = Histogram::<u32>::new(3).unwrap();
        for us in [150, 300, 310, 320, 700, 90_000_000] {
            latency.record_n(us, 1_000).unwrap();
        }
        latency.record(3).unwrap();
        let text = format_histogram(&latency);
        assert_eq!(
            text.trim_start_matches('\n').lines().next().unwrap().split_whitespace().nth(1),
            Some("200us")
        );
        let counted: u64 = text
            .lines()
            .filter_map(|line| line.split_whitespace().nth(3))
            .map(|count| count.replace(',', "").parse::<u64>().unwrap())
            .sum();
        assert_eq!(counted, 6_001, "{text}");
        assert!(text.lines().last().unwrap().starts_with("   over"), "{text}");
        let mut one_step = Histogram::<u32>::new(3).unwrap();
        one_step.record_n(3_000, 14).unwrap();
        let text = format_histogram(&one_step);
        assert!(text.starts_with("\n  below   5ms  100.0%           14  █"), "{text}");
        assert_eq!(format_histogram(&Histogram::new(3).unwrap()), "");
    }
}
