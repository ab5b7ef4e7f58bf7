//! A write of one key under the request's `If-Match`, `If-None-Match` and `Idempotency-Key`.
//!
//! A shard tests one version at a time. If `If-Match` lists several, the gateway finds out which of them is current, and
//! writes under that condition. The write is therefore atomic with its test, like any conditional write.

use axum::http::HeaderMap;
use axum::http::header::{IF_MATCH, IF_NONE_MATCH};
use futures_util::TryStreamExt;
use nodenomad_api::data::write::{self, Written};
use nodenomad_api::data::{convert, idempotent, read};
use nodenomad_api::etag::{self, NO_VERSION};
use nodenomad_api::proto::{Condition, Operation, condition::Test};
use nodenomad_api::{Call, Code, OrProblem, Problem};
use nodenomad_client::{RangeQuery, ReadOptions};
use nodenomad_model::data::key::KeyRange;

use super::headers::IDEMPOTENCY_KEY;

/// Applies an operation under the condition and the idempotency key in `headers`. See [`write::write_expiring`].
pub async fn apply(
    call: &Call,
    operation: Operation,
    expires_at_ms: Option<u64>,
    headers: &HeaderMap,
) -> Result<Written, Problem> {
    let mut tests = alternatives(headers)?;
    let key = headers.get(IDEMPOTENCY_KEY);
    // A failed condition would be recorded as the response, so the first attempt must have the right one.
    if key.is_some() && tests.len() > 1 {
        let current = Box::pin(current_version(call, &operation.key)).await?.map(Test::Ts);
        tests.sort_by_key(|test| Some(test) != current.as_ref());
    }
    loop {
        let condition = (!tests.is_empty()).then(|| Condition { test: Some(tests.remove(0)) });
        let written = match key {
            Some(key) => {
                Box::pin(idempotent::write(call, key.as_bytes(), operation.clone(), condition)).await
            }
            None => write::write_expiring(call, operation.clone(), condition, None, expires_at_ms).await,
        };
        match &written {
            Ok(Written::ConditionFailed(Some(row))) if key.is_none() => {
                tests.retain(|test| *test == Test::Ts(row.ts))
            }
            // The request may be the repetition of one that was recorded with another version of the list.
            Err(problem) if problem.code == Code::IdempotencyMismatch => {}
            _ => tests.clear(),
        }
        if tests.is_empty() {
            return written;
        }
    }
}

/// The tests of which one must hold, or none for an unconditional write. A condition that cannot be evaluated is
/// refused, never ignored.
pub fn alternatives(headers: &HeaderMap) -> Result<Vec<Test>, Problem> {
    if headers.contains_key(IF_NONE_MATCH) {
        if headers.contains_key(IF_MATCH) || !etag::elements(headers, IF_NONE_MATCH).eq(["*"]) {
            return Err(Problem::invalid("unsupported condition")
                .hint("send one of `If-Match: \"TS\"`, `If-Match: *` and `If-None-Match: *`"));
        }
        return Ok(vec![Test::Exists(false)]);
    }
    // 0 is not a timestamp.
    let test = |version: u64| Test::Ts(if version == 0 { NO_VERSION } else { version });
    Ok(match etag::expected_versions(headers)? {
        Some(versions) => versions.into_iter().map(test).collect(),
        None if headers.contains_key(IF_MATCH) => vec![Test::Exists(true)],
        None => Vec::new(),
    })
}

/// Reads a key's timestamp with a scan, which neither transfers the value nor renews its TTL.
async fn current_version(call: &Call, key: &[u8]) -> Result<Option<u64>, Problem> {
    let range = KeyRange::of(&convert::key(key)?);
    let at = read::snapshot(call, std::slice::from_ref(&range)).await?;
    let options = ReadOptions { at: Some(at), ..ReadOptions::default() };
    let mut rows = call.client().range_without_values(RangeQuery { options, ..RangeQuery::new(range) });
    Ok(rows.try_next().await.or_problem("cannot evaluate If-Match")?.map(|row| row.stamp.0))
}

#[cfg(test)]
mod tests {
    use axum::http::{HeaderName, HeaderValue};

    use super::*;

    #[test]
    fn a_condition_is_evaluated_or_refused() {
        let tests = |all: &[(HeaderName, &'static str)]| {
            let headers: HeaderMap =
                all.iter().map(|(name, value)| (name.clone(), HeaderValue::from_static(value))).collect();
            alternatives(&headers)
        };
        assert!(tests(&[]).unwrap().is_empty());
        assert_eq!(tests(&[(IF_MATCH, r#""7", "8""#)]).unwrap(), [Test::Ts(8), Test::Ts(7)]);
        assert_eq!(tests(&[(IF_MATCH, r#""0""#)]).unwrap(), [Test::Ts(NO_VERSION)]);
        assert_eq!(tests(&[(IF_MATCH, "*")]).unwrap(), [Test::Exists(true)]);
        assert_eq!(tests(&[(IF_NONE_MATCH, "*")]).unwrap(), [Test::Exists(false)]);
        assert!(tests(&[(IF_MATCH, "")]).is_err() && tests(&[(IF_NONE_MATCH, r#""7""#)]).is_err());
        assert!(tests(&[(IF_MATCH, "*"), (IF_NONE_MATCH, "*")]).is_err());
    }
}
