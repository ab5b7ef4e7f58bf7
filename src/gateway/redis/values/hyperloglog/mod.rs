//! HyperLogLog commands, which estimate the number of distinct elements in a string of at most 12 KiB.
//!
//! The hash function, the estimator and the string format are those of Redis, so values can be copied in both
//! directions and give the same estimates. Unlike in Redis, `PFCOUNT` never writes its result into the value,
//! because a read would then need a commit.

mod estimate;
mod sketch;

use std::collections::BTreeSet;

use bytes::Bytes;
use nodenomad_resp::reply::Reply;

use crate::collections::view::{CommandError, WriteBuffer};
use sketch::Sketch;

/// `PFADD key [element ...]`
pub fn add(args: &[Bytes], keys: &mut WriteBuffer) -> Result<Reply, CommandError> {
    let stored = keys.string(&args[1])?;
    let mut sketch = stored.as_deref().map_or(Ok(Sketch::default()), Sketch::decode)?;
    let mut is_changed = stored.is_none();
    for element in &args[2..] {
        let (index, rank) = estimate::register_of(element);
        is_changed |= sketch.raise(index, rank);
    }
    if is_changed {
        keys.update_string(&args[1], sketch.encode().into())?;
    }
    Ok(Reply::flag(is_changed))
}

/// `PFCOUNT key ...`
pub fn count(args: &[Bytes], keys: &WriteBuffer) -> Result<Reply, CommandError> {
    let histogram = union(&args[1..], keys)?.histogram();
    Ok(Reply::Integer(estimate::cardinality(&histogram)))
}

/// `PFMERGE destination [key ...]`. The destination is one of the sources.
pub fn merge(args: &[Bytes], keys: &mut WriteBuffer) -> Result<Reply, CommandError> {
    let union = union(&args[1..], keys)?;
    keys.update_string(&args[1], union.encode().into())?;
    Ok(Reply::OK)
}

fn union(names: &[Bytes], keys: &WriteBuffer) -> Result<Sketch, CommandError> {
    let (mut union, mut seen) = (Sketch::default(), BTreeSet::new());
    for name in names.iter().filter(|name| seen.insert(*name)) {
        if let Some(stored) = keys.string(name)? {
            union.merge(&Sketch::decode(&stored)?);
        }
    }
    Ok(union)
}

/// Whether both strings are HyperLogLogs that differ at most in their encoding and their cached estimate.
pub fn are_equivalent(a: &[u8], b: &[u8]) -> bool {
    matches!((Sketch::decode(a), Sketch::decode(b)), (Ok(a), Ok(b)) if a.has_registers_of(&b))
}
