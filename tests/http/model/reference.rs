//! The reference model: an ordered map that keeps every version of every key.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use nodenomad_api::proto::{self, ChangeKind, Row, condition::Test, operation::Kind, read::What};

use super::Outcome;

#[derive(Default)]
pub struct Reference {
    /// The writes to each key, oldest first. A delete has no row.
    versions: BTreeMap<Bytes, Vec<(u64, Option<Row>)>>,
    pub last_ts: u64,
    /// The kinds of outcome that have occurred.
    pub outcomes: BTreeSet<String>,
}

#[derive(Debug)]
pub struct Scan {
    pub range: proto::KeyRange,
    /// 0 means the present.
    pub at: u64,
    pub reverse: bool,
    pub keys_only: bool,
    pub limit: Option<u64>,
    pub delimiter: Option<&'static str>,
}

#[derive(Debug, Default, PartialEq)]
pub struct Listing {
    pub rows: Vec<Row>,
    pub folders: Vec<Bytes>,
}

fn contains(range: &proto::KeyRange, key: &Bytes) -> bool {
    key.starts_with(&range.prefix) && *key >= range.start && (range.end.is_empty() || *key < range.end)
}

impl Reference {
    pub fn get(&self, key: &Bytes, at: u64) -> Option<Row> {
        self.versions.get(key)?.iter().rfind(|(ts, _)| *ts <= at)?.1.clone()
    }

    pub fn scan(&self, scan: &Scan, limit: Option<u64>) -> Listing {
        let at = if scan.at == 0 { u64::MAX } else { scan.at };
        let keys = self.versions.keys().filter(|key| contains(&scan.range, key));
        let mut rows: Vec<Row> = keys.filter_map(|key| self.get(key, at)).collect();
        if scan.reverse {
            rows.reverse();
        }
        let mut listing = Listing::default();
        for row in rows {
            if Some((listing.rows.len() + listing.folders.len()) as u64) == limit {
                break;
            }
            let folder = scan.delimiter.and_then(|delimiter| {
                let mut ends = scan.range.prefix.len() + delimiter.len()..=row.key.len();
                ends.find(|end| row.key[..*end].ends_with(delimiter.as_bytes()))
                    .map(|end| row.key.slice(..end))
            });
            match folder {
                Some(folder) if listing.folders.last() == Some(&folder) => {}
                Some(folder) => listing.folders.push(folder),
                None if scan.keys_only => listing.rows.push(Row { value: Bytes::new(), ..row }),
                None => listing.rows.push(row),
            }
        }
        listing
    }

    pub fn changes(&self, range: &proto::KeyRange, after: u64) -> Vec<proto::ChangesResponse> {
        let mut sets = BTreeMap::<u64, Vec<proto::Change>>::new();
        for (key, versions) in self.versions.iter().filter(|(key, _)| contains(range, key)) {
            for (ts, row) in versions.iter().filter(|(ts, _)| *ts > after) {
                let kind = if row.is_some() { ChangeKind::Put } else { ChangeKind::Deleted }.into();
                let Row { value, expires_at_ms, .. } = row.clone().unwrap_or_default();
                sets.entry(*ts).or_default().push(proto::Change {
                    previous: None,
                    key: key.clone(),
                    kind,
                    value,
                    expires_at_ms,
                });
            }
        }
        sets.into_iter().map(|(ts, changes)| proto::ChangesResponse { ts, changes }).collect()
    }

    /// Asserts that a request had the right outcome, and applies it. The endpoints for single keys report the current
    /// row without its expiry time, so that is compared only if `is_txn`.
    pub fn check(&mut self, what: &str, request: &proto::TxnRequest, outcome: Outcome, is_txn: bool) {
        let context = || format!("{what} {:.3000}", format!("{request:?}"));
        let holds = |check: &proto::TxnCondition| {
            let row = self.get(&check.key, u64::MAX);
            match check.condition.clone().unwrap().test.unwrap() {
                Test::Exists(exists) => row.is_some() == exists,
                Test::Value(value) => row.is_some_and(|row| row.value == value),
                Test::Ts(ts) => row.is_some_and(|row| row.ts == ts),
            }
        };
        let done = request.conditions.iter().all(holds);
        let ts = outcome.as_ref().map_or(0, |response| response.ts);
        let branch = if done { &request.then } else { &request.otherwise };
        let steps: Vec<_> = branch.iter().map(|operation| self.evaluate(operation, ts)).collect();
        let failures = steps.iter().filter_map(|step| step.as_ref().err().copied());
        let failures: Vec<&str> = failures.chain(self.is_stale(request).then_some("conflict")).collect();
        let mut response = match outcome {
            Ok(response) => response,
            Err(code) => {
                assert!(failures.contains(&code.as_str()), "{code} instead of {failures:?}: {}", context());
                self.outcomes.insert(code);
                return;
            }
        };
        assert!(failures.is_empty(), "no {failures:?}: {}", context());
        let (mut results, versions): (Vec<_>, Vec<_>) = steps.into_iter().map(Result::unwrap).unzip();
        for row in results.iter_mut().chain(&mut response.results).filter_map(|result| result.row.as_mut()) {
            row.expires_at_ms *= u64::from(is_txn);
        }
        assert_eq!(
            response,
            proto::TxnResponse { done, ts, results, results_missing: false },
            "{}",
            context()
        );
        self.outcomes.insert(if done { "done" } else { "otherwise" }.to_owned());
        self.last_ts = self.last_ts.max(ts);
        for (operation, version) in branch.iter().zip(versions) {
            let Some(row) = version else { continue };
            let history = self.versions.entry(operation.key.clone()).or_default();
            assert!(history.last().is_none_or(|(last, _)| *last < ts), "{}", context());
            history.push((ts, row));
        }
    }

    /// Whether anything that an optimistic transaction has read has changed since.
    fn is_stale(&self, request: &proto::TxnRequest) -> bool {
        let changed = self.versions.iter().filter(|(_, versions)| versions.last().unwrap().0 > request.at);
        changed.into_iter().any(|(key, _)| {
            request.reads.iter().any(|read| match read.what.as_ref().unwrap() {
                What::Key(read) => read == key,
                What::Range(range) => contains(range, key),
            })
        })
    }

    /// Returns the result of an operation at `ts`, and the version that it writes, if any.
    fn evaluate(
        &self,
        operation: &proto::Operation,
        ts: u64,
    ) -> Result<(proto::OperationResult, Option<Option<Row>>), &'static str> {
        let (old, mut result) = (self.get(&operation.key, u64::MAX), proto::OperationResult::default());
        let row = |value, expires_at_ms| {
            Some(Some(Row { key: operation.key.clone(), value, ts, expires_at_ms, collection: false }))
        };
        let version = match operation.kind.clone().unwrap() {
            Kind::Get(_) => {
                result.row = old;
                None
            }
            Kind::Put(put) => row(put.value, if put.ttl_ms == 0 { 0 } else { (ts >> 16) + put.ttl_ms }),
            Kind::Delete(_) => {
                result.existed = old.is_some();
                old.map(|_| None)
            }
            Kind::Incr(incr) => {
                let parse = |row: &Row| std::str::from_utf8(&row.value).ok()?.parse::<i64>().ok();
                let number = old.as_ref().map_or(Some(0), parse).ok_or("not_a_number")?;
                result.value = number.checked_add(incr.by).ok_or("overflow")?;
                row(result.value.to_string().into(), old.map_or(0, |row| row.expires_at_ms))
            }
            other => unreachable!("the model does not generate {other:?}"),
        };
        Ok((result, version))
    }
}
