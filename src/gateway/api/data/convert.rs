//! Validation of the public messages, and their conversion to the internal ones.

use bytes::Bytes;
use nodenomad_client::{FeedCursor, FoundRow, Value};
use nodenomad_model::data::key::{KEY_MAX_BYTES, Key, KeyError, KeyRange, VALUE_MAX_BYTES};
use nodenomad_model::data::row::RowKind;
use nodenomad_model::reason::Reason;
use nodenomad_model::wire::{self, operation::Change};

use crate::problem::{Code, Problem};
use crate::proto::{self, condition::Test, operation::Kind};

/// Converts the name of a user key.
pub fn key(name: &[u8]) -> Result<Key, Problem> {
    Some(Key::from_name(name)?).filter(|key| !key.is_system()).ok_or_else(|| {
        Problem::new(Code::Forbidden, "keys that start with `_/` are reserved for the cluster")
            .hint("use another key")
    })
}

/// Converts a selection of keys. The range has an end, and can be empty.
pub fn range(range: Option<&proto::KeyRange>) -> Result<KeyRange, Problem> {
    let all = proto::KeyRange::default();
    let proto::KeyRange { prefix, start, end } = range.unwrap_or(&all);
    if !prefix.is_empty() {
        key(prefix)?;
    }
    // The successor of the longest key is a valid bound too.
    let bound = |name: &Bytes| match name.strip_suffix(&[0]).unwrap_or(name).len() {
        ..=KEY_MAX_BYTES => Ok(Key::FIRST_USER.sibling(name)),
        _ => Err(KeyError::TooLong { bytes: name.len() }),
    };
    let end = Some(end).filter(|end| !end.is_empty()).map(bound).transpose()?;
    Ok(KeyRange::new(bound(start)?, end).within_keyspace().intersection(&KeyRange::with_prefix(prefix)?))
}

pub fn ranges(ranges: &[proto::KeyRange]) -> Result<Vec<KeyRange>, Problem> {
    ranges.iter().map(|one| range(Some(one))).collect()
}

pub fn condition(condition: &proto::Condition) -> Result<wire::Condition, Problem> {
    let kind = match condition.test.clone().ok_or_else(|| Problem::invalid("a condition has no test"))? {
        Test::Exists(exists) => wire::condition::Kind::Absent(!exists),
        Test::Value(value) => wire::condition::Kind::Value(value),
        Test::Ts(ts) => wire::condition::Kind::Stamp(ts),
    };
    Ok(wire::Condition { kind: Some(kind) })
}

/// Converts a condition of a transaction.
pub fn check(check: &proto::TxnCondition) -> Result<wire::Operation, Problem> {
    let condition = Some(condition(&check.condition.clone().unwrap_or_default())?);
    Ok(wire::Operation {
        key: key(&check.key)?.to_bytes(),
        condition,
        change: Some(Change::Check(wire::Check {})),
    })
}

pub fn operation(operation: &proto::Operation) -> Result<wire::Operation, Problem> {
    let change = match operation.kind.clone().ok_or_else(|| Problem::invalid("an operation has no kind"))? {
        Kind::Get(_) => Change::Get(wire::Get {}),
        Kind::Put(put) | Kind::PutKeepingTtl(put) if put.value.len() > VALUE_MAX_BYTES => {
            return Err(Problem::new(Code::TooLarge, "the value is too large")
                .with_reason(Some(Reason::ValueTooLarge))
                .because(format!("it has {} bytes, but the limit is {VALUE_MAX_BYTES}", put.value.len())));
        }
        Kind::Put(proto::PutOperation { value, ttl_ms }) => {
            Change::Put(wire::Put { value, ttl_ms, ..Default::default() })
        }
        Kind::PutKeepingTtl(proto::PutOperation { value, ttl_ms }) => {
            Change::Put(wire::Put { value, ttl_ms, keeps_expiry: true, ..Default::default() })
        }
        Kind::Add(proto::AddOperation { min: Some(min), max: Some(max), .. }) if min > max => {
            return Err(Problem::invalid(format!("`min` is {min}, which exceeds `max` of {max}")));
        }
        Kind::Add(proto::AddOperation { by, ttl_ms, min, max }) => {
            Change::Increment(wire::Increment { by, ttl_ms, min, max, ..Default::default() })
        }
        Kind::Delete(_) => Change::Delete(wire::Delete {}),
        Kind::Incr(incr) => {
            Change::Increment(wire::Increment { by: incr.by, ttl_ms: incr.ttl_ms, ..Default::default() })
        }
    };
    Ok(wire::Operation { key: key(&operation.key)?.to_bytes(), condition: None, change: Some(change) })
}

/// Converts the conditions and branches of a transaction. The read set is left empty.
pub fn transaction(request: &proto::TxnRequest) -> Result<wire::Transaction, Problem> {
    let is_optimistic = request.at != 0;
    if !request.reads.is_empty() && !is_optimistic {
        return Err(Problem::invalid("`reads` requires `at`, the timestamp at which the keys were read"));
    }
    if is_optimistic && !(request.conditions.is_empty() && request.otherwise.is_empty()) {
        return Err(Problem::invalid("a transaction with `at` cannot have conditions or a second branch"));
    }
    let transaction = wire::Transaction {
        snapshot: request.at,
        relies_on: Vec::new(),
        conditions: request.conditions.iter().map(check).collect::<Result<_, _>>()?,
        then: request.then.iter().map(operation).collect::<Result<_, _>>()?,
        otherwise: request.otherwise.iter().map(operation).collect::<Result<_, _>>()?,
        ..Default::default()
    };
    for list in [&transaction.conditions, &transaction.then, &transaction.otherwise] {
        let mut keys = std::collections::BTreeSet::new();
        if let Some(twice) = list.iter().find(|operation| !keys.insert(&operation.key)) {
            let mut problem = Problem::invalid("a key can appear only once in each list of a transaction");
            problem.key = Some(twice.key.slice(1..));
            return Err(problem);
        }
    }
    if request.advance.is_empty() { Ok(transaction) } else { with_advance(transaction, &request.advance) }
}

/// Makes a transaction depend on the position row of a feed, and adds the write of that row as its last operation.
fn with_advance(mut transaction: wire::Transaction, cursor: &str) -> Result<wire::Transaction, Problem> {
    let cursor = FeedCursor::parse(cursor)
        .ok_or_else(|| Problem::invalid("`advance` is not the cursor of a batch"))?;
    if !(transaction.conditions.is_empty() && transaction.otherwise.is_empty()) {
        return Err(Problem::invalid(
            "a transaction with `advance` cannot have conditions or a second branch",
        ));
    }
    let kind = Some(
        cursor.before().cloned().map_or(wire::condition::Kind::Absent(true), wire::condition::Kind::Value),
    );
    let on_row =
        |condition, change| wire::Operation { key: cursor.key().to_bytes(), condition, change: Some(change) };
    transaction.conditions.push(on_row(Some(wire::Condition { kind }), Change::Check(wire::Check {})));
    transaction
        .then
        .push(on_row(None, Change::Put(wire::Put { value: cursor.after(), ..Default::default() })));
    Ok(transaction)
}

/// Builds a row. An absent expiry time becomes 0.
pub fn row(key: Bytes, value: Value) -> proto::Row {
    let expires_at_ms = value.expires_at_ms.unwrap_or(0);
    proto::Row { key, value: value.value, ts: value.stamp.0, expires_at_ms, collection: false }
}

/// Builds the row of a key that may hold a collection, whose encoding is internal. A page of a collection is no key.
pub fn found_row(key: Bytes, found: FoundRow) -> Option<proto::Row> {
    match found.kind {
        RowKind::Value => Some(row(key, found.value)),
        RowKind::Collection => {
            Some(proto::Row { value: Bytes::new(), collection: true, ..row(key, found.value) })
        }
        RowKind::Page => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_stay_inside_database_0() {
        let select = |prefix: &'static str, start: &'static str, end: &'static str| {
            range(Some(&proto::KeyRange { prefix: prefix.into(), start: start.into(), end: end.into() }))
        };
        let database = nodenomad_model::data::key::Database::default().range();
        for selected in
            [select("", "", ""), select("a", "", ""), select("", "_/a", ""), select("", "", "_/b")]
        {
            let selected = selected.unwrap();
            assert_eq!(selected.intersection(&database), selected);
        }
        assert_eq!(select("_/", "", "").unwrap_err().code, Code::Forbidden);
        assert_eq!(select("a", "a5", "").unwrap(), select("", "a5", "b").unwrap());
        assert_eq!(select("b", "a", "z").unwrap(), select("b", "", "").unwrap());
        assert!(select("a", "c", "").unwrap().is_empty());
        assert!(select("", "b", "a").unwrap().is_empty());
    }
}
