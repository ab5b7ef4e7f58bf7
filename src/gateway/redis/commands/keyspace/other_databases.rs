//! The keys that `MOVE` and `COPY` create in a database other than the transaction's own. They commit with its other
//! writes. A transaction cannot select another database, so it only ever asks whether such a key exists.

use nodenomad_client::{Cause, Error};
use nodenomad_gateway::ReadPurpose;
use nodenomad_model::data::key::Key;

use super::{Keyspace, StoredValue};

impl Keyspace {
    /// Whether a key of any database exists.
    pub async fn exists_at(&mut self, key: &Key) -> Result<bool, Error> {
        if key.database() == Some(self.database) {
            return self.exists(&key.to_name()).await;
        }
        if self.in_other_databases.contains_key(key) {
            return Ok(true);
        }
        self.read(vec![key.clone()]).await?;
        let exists = matches!(self.found.get(key), Some(Some(_)));
        // A script does not declare this key, so the snapshot may predate its deletion. The command would then write
        // nothing, and no commit would detect the stale read.
        if exists
            && !self.ranges.iter().any(|range| range.contains(key))
            && self.is_deleted_since(key).await?
        {
            return Err(Error::Conflict(Cause::Changed { key: key.to_name() }));
        }
        Ok(exists)
    }

    async fn is_deleted_since(&self, key: &Key) -> Result<bool, Error> {
        let Some(job) = &self.job else { return Ok(false) };
        let client = job.caller.client(ReadPurpose::ForCaller);
        let current = client.get_many(std::slice::from_ref(key), &Default::default()).await?;
        Ok(current.values().all(Option::is_none))
    }

    /// Writes a key of any database.
    pub(super) fn put_at(&mut self, key: Key, stored: StoredValue) {
        if key.database() == Some(self.database) {
            return self.put(&key.to_name(), stored);
        }
        let bytes = |stored: &Option<StoredValue>| {
            key.name().len() + stored.as_ref().map_or(0, |stored| stored.value.len())
        };
        let stored = Some(stored);
        self.usage.written_bytes += bytes(&stored);
        let before = self.in_other_databases.insert(key.clone(), stored);
        self.usage.written_bytes -= before.as_ref().map_or(0, bytes);
        self.savepoint.in_other_databases.entry(key).or_insert(before);
    }
}
