//! A fast path for reading one small collection without a snapshot.
//!
//! A small collection is stored in a single row, so one read answers the command, as it does for
//! `GET`. If the command turns out to need pages, that read was wasted and a transaction executes the
//! command.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::atomic::{AtomicU8, Ordering};

use nodenomad_client::{Client, Error};
use nodenomad_net::rng::Rng;
use nodenomad_resp::reply::Reply;

use crate::collections;
use crate::command_table::{Command, KeyAccess};
use crate::commands::keyspace::Keyspace;
use crate::commands::permissions::storage_key;
use crate::txn::job::Job;

const SLOTS: usize = 4096;
/// After a wasted read, this many reads of the same key go straight to a transaction.
const SKIPS: u8 = 64;

/// The remaining skips, indexed by the hash of the key. A collision only costs time.
pub struct SmallReads(Box<[AtomicU8]>);

impl Default for SmallReads {
    fn default() -> SmallReads {
        SmallReads((0..SLOTS).map(|_| AtomicU8::new(0)).collect())
    }
}

impl SmallReads {
    /// Executes the job if it is one command that reads one small collection.
    pub async fn attempt(&self, job: &Job, client: &Client, rng: &Rng) -> Result<Option<Reply>, Error> {
        let ([(command, args)], [], None) = (&job.commands[..], &job.watched[..], &job.scripts) else {
            return Ok(None);
        };
        // These can block or print help, which `dispatch::run` handles, or need the time of a snapshot.
        let is_special =
            matches!(command, Command::Xread | Command::Xinfo | Command::Object | Command::Xpending);
        let Some(entry) =
            collections::find(&args[0]).filter(|it| it.access == KeyAccess::Read && !is_special)
        else {
            return Ok(None);
        };
        let mut names = collections::keys(entry, args).into_iter();
        let (Some(key), None) = (names.next().and_then(|name| storage_key(job.database, name)), names.next())
        else {
            return Ok(None);
        };
        let mut hasher = DefaultHasher::new();
        key.as_bytes().hash(&mut hasher);
        let skips = &self.0[hasher.finish() as usize % SLOTS];
        if let Some(remaining) = skips.load(Ordering::Relaxed).checked_sub(1) {
            skips.store(remaining, Ordering::Relaxed);
            return Ok(None);
        }
        let mut keyspace = Keyspace::new(client.begin(), job.database, Vec::new(), rng.fork());
        keyspace.usage.charge_to(&job.memory);
        let reply = keyspace.read_small(client, key, entry, args).await?;
        match reply {
            Some(_) => job.record_lookup(*command, args, &keyspace),
            None => skips.store(SKIPS, Ordering::Relaxed),
        }
        Ok(reply)
    }
}
