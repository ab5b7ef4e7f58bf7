//! Operations of the client library: writes, reads, transactions and watches.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::{StreamExt, TryStreamExt};
use nodenomad_client::{
    BatchOperation, Cas, Cause, Error, Expected, PutOptions, RangeQuery, ReadOptions, Row, Txn, Value, Watch,
};
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::KeyRange;
use tokio::time::timeout;

use super::reference::Entry;
use super::{Run, is_hash, key, string_names, text};

/// A watch that stays open while other steps run.
pub struct OpenWatch {
    stream: Watch,
    range: KeyRange,
    /// The changes up to this timestamp have been checked.
    checked: Timestamp,
}

/// A transaction's uncommitted writes: a value and its time to live, or a deletion.
type Writes = BTreeMap<String, Option<(String, Option<u64>)>>;

/// Applies the direction and the limit of a query to rows in key order.
fn limited<T>(mut rows: Vec<T>, query: &RangeQuery) -> Vec<T> {
    if query.reverse {
        rows.reverse();
    }
    rows.truncate(query.limit.map_or(usize::MAX, |limit| limit as usize));
    rows
}

impl Run {
    fn expected_value(&self, name: &str, at: Timestamp) -> Option<Value> {
        let (stamp, entry) = self.reference.get(name, at)?;
        Some(Value { value: entry.as_string()?.clone().into(), stamp, expires_at_ms: entry.expires_at_ms })
    }

    fn query(&self) -> RangeQuery {
        let limit = self.one_in(3).then(|| self.rng.between(1, 20));
        RangeQuery { limit, reverse: self.one_in(2), ..RangeQuery::new(self.range()) }
    }

    /// Options for a read of the present or the past, and the timestamp at which the model answers it.
    fn read_time(&self) -> (ReadOptions, Timestamp) {
        let at = match self.rng.between(0, 5) {
            0 => Some(self.pick(&self.reference.past_times(self.present()))),
            1 | 2 => self.retained_time(),
            _ => None,
        };
        (ReadOptions { at, ..ReadOptions::default() }, at.unwrap_or(self.present()))
    }

    /// The result of a read, or `None` if the cluster was entitled to refuse it as too old.
    fn unless_too_old<T>(&self, at: Timestamp, result: Result<T, Error>) -> Option<T> {
        match result {
            Ok(found) => Some(found),
            Err(Error::TooOld(_)) if self.may_be_expired(at) => None,
            Err(error) => panic!("model: a read at {at} fails: {error:?}"),
        }
    }

    /// Writes a key, sometimes after a conditional write that must fail.
    pub async fn put(&mut self, name: &str) -> Timestamp {
        let (value, ttl_ms) = (self.value(), self.ttl_ms());
        let (holds, fails) = match self.reference.get(name, self.present()) {
            Some((stamp, _)) => (Expected::Stamp(stamp), Expected::Absent),
            None => (Expected::Absent, Expected::Present),
        };
        if self.one_in(3) {
            let outcome = self.client.cas(name.as_bytes(), fails, "wrong").await.unwrap();
            assert!(matches!(outcome, Cas::Failed { .. }), "model: a false condition on {name} held");
        }
        let condition = self.one_in(2).then_some(holds);
        let options = PutOptions { ttl: ttl_ms.map(Duration::from_millis), condition };
        let outcome = self.client.put_with(name.as_bytes(), value.clone(), &options).await.unwrap();
        let Cas::Done { stamp } = outcome else { panic!("model: {options:?} on {name}: {outcome:?}") };
        let ttl_ms = self.classes.ttl_ms(name, ttl_ms);
        self.reference.write(stamp, name, Some(Entry::string(value, stamp.ms(), ttl_ms)));
        stamp
    }

    /// Writes or deletes a run of neighboring keys.
    pub async fn batch(&mut self) {
        let (began_ms, names) = (self.now_ms(), string_names());
        let run = names.iter().skip(self.resharder.random_index(names.len())).take(self.pick(&[4, 15, 50]));
        let delete_percent = self.pick(&[0, 0, 30, 100]);
        let (mut operations, mut writes) = (Vec::new(), Vec::new());
        for name in run.step_by(self.pick(&[1, 1, 7])) {
            let (key, value, ttl_ms) = (name.clone().into(), self.value(), self.ttl_ms());
            if self.rng.between(0, 100) < delete_percent {
                operations.push(BatchOperation::Delete { key });
                writes.push((name.clone(), None));
            } else {
                let ttl = ttl_ms.map(Duration::from_millis);
                operations.push(BatchOperation::Put { key, value: value.clone().into(), ttl });
                writes.push((name.clone(), Some(Entry::string(value, began_ms, ttl_ms))));
            }
        }
        self.client.batch(operations).await.unwrap();
        self.confirm_writes(began_ms, writes).await;
    }

    pub async fn get(&self) {
        let (options, at) = self.read_time();
        let name = self.name();
        if let Some(found) = self.unless_too_old(at, self.client.get_with(name.as_bytes(), &options).await) {
            assert_eq!(found, self.expected_value(&name, at), "model: get {name}, {options:?}");
        }
        let keys: Vec<_> = string_names().iter().filter(|_| self.one_in(2)).map(|name| key(name)).collect();
        let Some(rows) = self.unless_too_old(at, self.client.get_many(&keys, &options).await) else {
            return;
        };
        for key in keys {
            let (name, found) = (text(key.name()), rows[&key].clone().map(|found| found.value));
            assert_eq!(
                found,
                self.expected_value(&name, at),
                "model: {name} among several keys, {options:?}"
            );
        }
    }

    pub async fn scan(&self) {
        let (options, at) = self.read_time();
        let query = RangeQuery { options, ..self.query() };
        let found = self.client.range(query.clone()).try_collect::<Vec<_>>().await;
        let Some(found) = self.unless_too_old(at, found) else { return };
        let rows = self.reference.entries(&query.range, at).into_keys().filter_map(|name| {
            let Value { value, stamp, expires_at_ms } = self.expected_value(&name, at)?;
            Some(Row { key: name.into(), value, stamp, expires_at_ms })
        });
        assert_eq!(found, limited(rows.collect(), &query), "model: {query:?}");
    }

    /// Reads and writes in a transaction, which then commits, rolls back or loses against another write.
    pub async fn transaction(&mut self) {
        let (txn, mut writes) = (self.client.begin(), Writes::new());
        // With a range, the leaders of its shards choose the snapshot instead of all members.
        let scope = if self.one_in(2) { KeyRange::user() } else { self.range() };
        if scope != KeyRange::user() {
            txn.snapshot_of(std::slice::from_ref(&scope)).await.unwrap();
        }
        let names: Vec<_> = string_names().into_iter().filter(|name| scope.contains(&key(name))).collect();
        let mut read = None;
        for _ in 0..self.pick(&[2, 6, 25]) {
            let name = self.pick(&names);
            match self.rng.between(0, 6) {
                0 | 1 => {
                    let found = txn.get(name.as_bytes()).await.unwrap().map(|found| text(&found.value));
                    let expected = self.visible(&scope, &writes).remove(&name);
                    assert_eq!(found, expected, "model: get {name} in a transaction");
                    read = read.or((!writes.contains_key(&name)).then_some(name));
                }
                2 => self.scan_in(&txn, &scope, &writes).await,
                3 => {
                    txn.delete(name.as_bytes()).unwrap();
                    writes.insert(name, None);
                }
                _ => {
                    let (value, ttl_ms) = (self.value(), self.ttl_ms());
                    match ttl_ms.map(Duration::from_millis) {
                        Some(ttl) => txn.put_for(name.as_bytes(), value.clone(), ttl).unwrap(),
                        None => txn.put(name.as_bytes(), value.clone()).unwrap(),
                    }
                    writes.insert(name, Some((value, ttl_ms)));
                }
            }
        }
        match (self.rng.between(0, 6), read) {
            (0, _) => txn.roll_back(),
            (1, Some(name)) if !writes.is_empty() => {
                self.put(&name).await;
                let outcome = txn.commit().await;
                assert!(matches!(outcome, Err(Error::Conflict(_))), "model: {name} was changed: {outcome:?}");
            }
            _ => {
                let stamp = match txn.commit().await {
                    Ok(stamp) => stamp,
                    // The gateway's garbage collection removed a page of a hash from a range that was read.
                    Err(Error::Conflict(Cause::Changed { key })) if key.get(2) == Some(&0) => return,
                    Err(error) => panic!("model: commit: {error:?}"),
                };
                for (name, write) in writes {
                    let entry = write.map(|(value, ttl_ms)| {
                        Entry::string(value, stamp.ms(), self.classes.ttl_ms(&name, ttl_ms))
                    });
                    self.reference.write(stamp, &name, entry);
                }
            }
        }
    }

    /// The string values that a transaction with these writes must see in a range.
    fn visible(&self, range: &KeyRange, writes: &Writes) -> BTreeMap<String, String> {
        let value = |name: &String| match writes.get(name) {
            Some(write) => write.as_ref().map(|(value, _)| value.clone()),
            None => self.reference.get(name, self.present())?.1.as_string().cloned(),
        };
        let names = string_names().into_iter().filter(|name| range.contains(&key(name)));
        names.filter_map(|name| value(&name).map(|value| (name, value))).collect()
    }

    async fn scan_in(&self, txn: &Txn, scope: &KeyRange, writes: &Writes) {
        let query = self.query();
        let query = RangeQuery { range: query.range.intersection(scope), ..query };
        let rows = txn.range(query.clone()).await.unwrap();
        let found: Vec<_> = rows.iter().map(|row| (text(&row.key), text(&row.value))).collect();
        let expected = limited(self.visible(&query.range, writes).into_iter().collect(), &query);
        assert_eq!(found, expected, "model: {query:?} in a transaction");
    }

    /// Reads a watch up to a new write. The watch is left over from an earlier step, or starts in the past.
    pub async fn watch(&mut self) {
        let OpenWatch { mut stream, range, checked } = match self.watch.take() {
            Some(open) => open,
            None => {
                let Some(checked) = self.retained_time() else { return };
                let range = self.range();
                OpenWatch {
                    stream: self.client.watch(range.clone(), Some(checked)).await.unwrap(),
                    range,
                    checked,
                }
            }
        };
        let names: Vec<_> = string_names().into_iter().filter(|name| range.contains(&key(name))).collect();
        let upto = self.put(&self.pick(&names)).await;
        let (mut found, mut last) = (Vec::new(), checked);
        while last < upto {
            let set = timeout(Duration::from_secs(60), stream.next()).await;
            let set = set.expect("model: a watch misses a write").expect("model: a watch ends");
            if set.as_ref().is_err_and(Error::retryable) {
                continue;
            }
            let Some(set) = self.unless_too_old(last, set) else { return };
            assert!(set.stamp > last, "model: a watch reports {} after {last}", set.stamp);
            last = set.stamp;
            found.extend(set.changes.into_iter().map(|change| (text(change.key.name()), change.kind, last)));
        }
        found.retain(|(name, ..)| !is_hash(name));
        found.sort_by(|one, other| one.0.cmp(&other.0));
        let expected = self.reference.changes(&range, (checked, upto));
        for n in 0..found.len().max(expected.len()) {
            let (found, expected) = (found.get(n), expected.get(n));
            let matches = found.zip(expected).is_some_and(|((name, kind, stamp), (key, change, window))| {
                (name, kind) == (key, change) && window.0 < *stamp && *stamp <= window.1
            });
            assert!(matches, "model: a watch after {checked} reports {found:?} instead of {expected:?}");
        }
        self.watch = self.one_in(2).then_some(OpenWatch { stream, range, checked: upto });
    }
}
