//! Transaction commit in the in-memory cluster. A commit is immediate, and uses the same state machine as
//! real shards.

use super::{ClusterState, Key, KeyRange, Outcome, Timestamp, outcome, wire};
use nodenomad_net::wire::{CommitRequest, OutcomeReply, OutcomeRequest, OutcomeState};

impl ClusterState {
    pub(super) fn commit(&mut self, request: CommitRequest) -> Outcome {
        let identity = request.identity.expect("a commit has a name");
        let name = (identity.client, identity.sequence);
        if let Some(known) = self.commits.get(&name) {
            return known.clone();
        }
        let outcome = match request.again {
            // A retry of an unknown transaction aborts it.
            true => Outcome { stamp: 0, kind: Some(outcome::Kind::Ended(wire::Ended::default())) },
            false => self.evaluate(request.transaction.expect("it commits something")),
        };
        self.commits.insert(name, outcome.clone());
        outcome
    }

    pub(super) fn transaction_status(&self, request: OutcomeRequest) -> OutcomeReply {
        let id = request.transaction.expect("it asks for one");
        let (state, committed_at) = match self.commits.get(&(id.client, id.sequence)) {
            None => (OutcomeState::OutcomeUndecided, 0),
            Some(outcome) if outcome.stamp == 0 => (OutcomeState::OutcomeAborted, 0),
            Some(outcome) => (OutcomeState::OutcomeCommitted, outcome.stamp),
        };
        OutcomeReply { state: state.into(), committed_at, ..OutcomeReply::default() }
    }

    fn evaluate(&mut self, request: wire::Transaction) -> Outcome {
        let changed =
            request.relies_on.iter().find_map(|dependency| self.changed(dependency, request.snapshot));
        if let Some(key) = changed {
            let conflict = wire::Conflict { key: key.to_bytes(), with: None };
            return Outcome { stamp: 0, kind: Some(outcome::Kind::Conflict(conflict)) };
        }
        let otherwise = !request.conditions.into_iter().all(|condition| self.write_one(condition).stamp != 0);
        let branch = if otherwise { request.otherwise } else { request.then };
        let (mut results, mut stamp) = (Vec::new(), 0);
        for operation in branch {
            let found = match &operation.change {
                Some(wire::operation::Change::Get(_)) => self.row(&operation.key),
                _ => None,
            };
            let done = self.write_one(operation);
            stamp = stamp.max(done.stamp);
            match done.kind {
                Some(outcome::Kind::Applied(applied)) => {
                    results.push(wire::Result { found, ..applied.results[0].clone() });
                }
                _ => return done,
            }
        }
        let applied = wire::Applied { results, otherwise, ..Default::default() };
        Outcome { stamp: stamp.max(self.stamp), kind: Some(outcome::Kind::Applied(applied)) }
    }

    /// Returns a key of this read dependency that has changed since the snapshot.
    fn changed(&self, dependency: &wire::ReadSetEntry, snapshot: u64) -> Option<Key> {
        let range = match dependency.what.clone().expect("it relies on something") {
            wire::read_set_entry::What::Key(key) => {
                let key = Key::from_internal(key).unwrap();
                KeyRange::new(key.clone(), Some(key.successor()))
            }
            wire::read_set_entry::What::Span(span) => {
                let end = Some(span.end).filter(|end| !end.is_empty());
                KeyRange::new(
                    Key::from_internal(span.start).unwrap(),
                    end.map(|end| Key::from_internal(end).unwrap()),
                )
            }
        };
        let rows = self.shards.values().flat_map(|shard| &shard.table.0);
        let mut inside = rows.filter(|(key, _)| range.contains(key));
        match dependency.there {
            true => match inside.next() {
                Some((_, version)) if version.value.is_some() => None,
                _ => Some(range.start.clone()),
            },
            false => {
                inside.find(|(_, version)| version.stamp > Timestamp(snapshot)).map(|(key, _)| key.clone())
            }
        }
    }

    fn row(&self, key: &bytes::Bytes) -> Option<Box<wire::RowVersion>> {
        let key = Key::from_internal(key.clone()).unwrap();
        let shard = self.shards.values().find(|shard| shard.holds(&key))?;
        let version = shard.table.0.get(&key)?;
        let value = version.value.clone()?;
        Some(Box::new(wire::RowVersion { stamp: version.stamp.0, value, ..Default::default() }))
    }

    fn write_one(&mut self, mut operation: wire::Operation) -> Outcome {
        if matches!(operation.change, Some(wire::operation::Change::Get(_))) {
            // A plain write does not support `Get`.
            operation.change = Some(wire::operation::Change::Check(wire::Check {}));
        }
        self.stamp += 1;
        let key = Key::from_internal(operation.key.clone()).unwrap();
        let shard = self.shards.values_mut().find(|shard| shard.holds(&key)).unwrap();
        shard.apply(
            self.stamp,
            wire::Write { identity: None, epoch: 0, operations: vec![operation], ..Default::default() },
        )
    }
}
