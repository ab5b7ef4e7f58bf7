//! The collection commands that a full prefix accepts, so that its consumers can drain it.

use bytes::Bytes;

use super::Keyspace;
use crate::command_table::Command;
use crate::commands::permissions::storage_key;

impl Keyspace {
    /// Whether a command adds no elements to a prefix with a size limit. Blocking commands must have been translated.
    pub(super) fn is_removal(&self, command: Command, args: &[Bytes]) -> bool {
        use Command::*;
        match command {
            Hdel | Lmpop | Lpop | Lrem | Ltrim | Rpop | Spop | Srem | Xdel | Xtrim => true,
            Zmpop | Zpopmax | Zpopmin | Zrem | Zremrangebylex | Zremrangebyrank | Zremrangebyscore => true,
            Hexpire | Hexpireat | Hgetdel | Hgetex | Hpersist | Hpexpire | Hpexpireat => true,
            // A consumer must read and acknowledge the entries of a stream before it can delete them.
            Xack | Xautoclaim | Xclaim | Xreadgroup => true,
            Lmove | Rpoplpush | Smove => {
                let classes = self.txn.client().classes();
                let limited_prefix = |name: &Bytes| {
                    let owner = classes.find(&storage_key(self.database, name)?)?;
                    owner.class.disk_limit().map(|_| owner.prefix.clone())
                };
                classes.is_empty()
                    || limited_prefix(&args[2]).is_none_or(|to| Some(to) == limited_prefix(&args[1]))
            }
            _ => false,
        }
    }
}
