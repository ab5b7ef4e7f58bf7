//! Leader hints, which let a gRPC client send its calls to the node that need not forward them.
//!
//! A hint names a range of keys, so that a client needs only one for each shard. The bounds of a shard come from stored
//! keys, and even the leaders of single keys would reveal them to a binary search. A caller therefore gets a hint only
//! for a key that it is allowed to read, and only for the readable prefix around that key.
//!
//! ## Invariants and what guards each
//!
//! - A hint reveals no bound that its caller cannot read: guarded by
//!   `tests::a_hint_stays_inside_a_readable_prefix_and_database_0`,
//!   `multiplex::hints_name_readable_ranges_and_a_stuck_shard_delays_only_its_keys`.

use bytes::Bytes;
use nodenomad_gateway::{Caller, Host, ReadPurpose};
use nodenomad_model::data::key::{Database, Key, KeyRange};
use nodenomad_model::metadata::access::Verb;

use super::proto::LeaderHint;

/// Returns the hint for a key, unless this node leads the key, knows no leader, or must not tell the caller.
pub(super) fn find(host: &Host, caller: &Caller, name: &[u8]) -> Option<LeaderHint> {
    let key = Key::from_name(name).ok()?;
    let leader = host.leader_of(&key).filter(|leader| *leader != host.node())?;
    let map = caller.client(ReadPurpose::ForCaller).map();
    let (start, end) = readable_bounds(&map.route(&key)?.range, name, &caller.prefixes(Verb::Read))?;
    Some(LeaderHint { start, end, node: leader.to_string() })
}

/// Cuts a shard's range to the readable prefix of the key `name`. The bounds of database 0 have empty names.
fn readable_bounds(shard: &KeyRange, name: &[u8], readable: &[Bytes]) -> Option<(Bytes, Bytes)> {
    let prefix = readable.iter().find(|prefix| name.starts_with(&prefix[..]))?;
    let range = Database::default().with_prefix(prefix).ok()?.intersection(shard);
    Some((range.start.to_name(), range.end?.to_name()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hint_stays_inside_a_readable_prefix_and_database_0() {
        let key = |name: &str| Key::from_name(name.as_bytes()).unwrap();
        let hint = |shard: &KeyRange, name: &str, readable: &[&'static str]| {
            let readable: Vec<Bytes> = readable.iter().copied().map(Bytes::from).collect();
            let (start, end) = readable_bounds(shard, name.as_bytes(), &readable)?;
            Some(format!("{}..{}", start.escape_ascii(), end.escape_ascii()))
        };
        let shard = KeyRange::new(key("a/secret"), Some(key("c/secret")));
        assert_eq!(hint(&shard, "b/1", &[""]).unwrap(), "a/secret..c/secret");
        assert_eq!(hint(&shard, "b/1", &["a/", "b/"]).unwrap(), "b/..b0");
        assert_eq!(hint(&shard, "a/z", &["a/", "b/"]).unwrap(), "a/secret..a0");
        assert_eq!(hint(&shard, "c/1", &["a/", "b/"]), None);

        assert_eq!(hint(&KeyRange::user(), "b", &[""]).unwrap(), "..");
        let in_database_1 = Database::new(1).unwrap().key(b"secret").unwrap();
        assert_eq!(hint(&KeyRange::new(key("a"), Some(in_database_1)), "b", &[""]).unwrap(), "a..");
    }
}
