//! Records the removals that find nothing to remove, while an undo or a restore could still bring their targets back
//! ([`nodenomad_model::shard::delete_record`]).

use bytes::Bytes;

use super::Keyspace;
use crate::command_table::Command;
use crate::commands::permissions::storage_key;
use nodenomad_client::Error;

/// The keys from which a command unconditionally removes something. A pop from an empty queue removes nothing.
pub fn removed_from(command: Command, args: &[Bytes]) -> &[Bytes] {
    use Command::*;
    match command {
        Del | Unlink => &args[1..],
        Getdel | Hdel | Hgetdel | Lrem | Ltrim | Srem | Xdel | Xtrim => &args[1..2],
        Zrem | Zremrangebylex | Zremrangebyrank | Zremrangebyscore => &args[1..2],
        _ => &[],
    }
}

impl Keyspace {
    /// Writes each of these keys as it is, unless a command has written it. No keyspace event reports that.
    pub async fn record_removals(&self, names: &[Bytes]) -> Result<(), Error> {
        let Some(job) = &self.job else { return Ok(()) };
        for name in names.iter().filter(|name| !self.is_written(name)) {
            let (Some(key), Ok(stored)) = (storage_key(self.database, name), self.loaded(name)) else {
                continue;
            };
            if job.caller.records_removal(&key, stored.is_some()) {
                Box::pin(self.commit_row(key, stored.as_ref())).await?;
            }
        }
        Ok(())
    }
}
