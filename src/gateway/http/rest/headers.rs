//! Headers for content negotiation, conditions and byte ranges (RFC 9110), and for the prefixes that a read skips.

use std::ops::Range;

use axum::http::header::{ACCEPT, IF_MATCH, IF_NONE_MATCH, IF_RANGE, RANGE};
use axum::http::{HeaderMap, HeaderName, HeaderValue};

use nodenomad_api::proto::{Condition, condition::Test};
use nodenomad_api::{Call, Problem, Ts};
use nodenomad_model::key::KeyRange;

pub const IDEMPOTENCY_KEY: HeaderName = HeaderName::from_static("idempotency-key");
/// Maximum number of prefixes in `Nomad-Skipped`. Proxies limit the size of headers.
const SKIPPED_MAX: usize = 4;

/// The part of a value that a request asks for.
#[derive(Debug, PartialEq, Eq)]
pub enum ByteRange {
    All,
    Part(Range<usize>),
    Unsatisfiable,
}

/// The header that lists the first prefixes of the memory tier in `range`, percent-encoded, if there are any.
pub fn skipped(call: &Call, range: &KeyRange) -> HeaderMap {
    let encode = |byte: &u8| match byte.is_ascii_alphanumeric() || b"/-._~:".contains(byte) {
        true => char::from(*byte).to_string(),
        false => format!("%{byte:02X}"),
    };
    let prefixes = call.client().memory_prefixes(range);
    let names: Vec<String> =
        prefixes.iter().take(SKIPPED_MAX).map(|prefix| prefix.iter().map(encode).collect()).collect();
    let value = HeaderValue::try_from(names.join(", ")).ok().filter(|_| !names.is_empty());
    value.map(|value| (HeaderName::from_static("nomad-skipped"), value)).into_iter().collect()
}

/// Whether the client's first choice is this media type. Many libraries list JSON before `*/*` by default, so a
/// header with several types is no choice.
pub fn accepts(headers: &HeaderMap, media_type: &str) -> bool {
    let header =
        headers.get(ACCEPT).and_then(|header| header.to_str().ok()).filter(|header| !header.contains(','));
    header
        .and_then(|header| header.split(';').next())
        .is_some_and(|name| name.trim().eq_ignore_ascii_case(media_type))
}

pub fn entity_tag(ts: u64) -> HeaderValue {
    format!("\"{ts}\"").parse().expect("digits and quotes are a valid header value")
}

/// Accepts a weak tag, because proxies weaken tags when they compress, and a tag whose quotes a shell has removed.
fn parse_entity_tag(text: &str) -> Option<Ts> {
    let text = text.trim().strip_prefix("W/").unwrap_or(text.trim());
    Ts::parse(text.strip_prefix('"').and_then(|text| text.strip_suffix('"')).unwrap_or(text))
}

/// Whether `If-None-Match` names the version that a read has found. A value with uncommitted writes has no version.
pub fn is_unmodified(headers: &HeaderMap, version: Option<u64>) -> bool {
    version.is_some() && names_version(headers, IF_NONE_MATCH, version)
}

/// Whether `If-Match` names only other versions than the one that a read has found.
pub fn expects_other_version(headers: &HeaderMap, version: Option<u64>) -> bool {
    headers.contains_key(IF_MATCH) && !names_version(headers, IF_MATCH, version)
}

fn names_version(headers: &HeaderMap, name: HeaderName, version: Option<u64>) -> bool {
    let lines = headers.get_all(name).iter().filter_map(|line| line.to_str().ok());
    lines
        .flat_map(|line| line.split(','))
        .any(|tag| tag.trim() == "*" || version.is_some_and(|ts| parse_entity_tag(tag) == Some(Ts(ts))))
}

/// The condition of a write. A condition that cannot be evaluated is refused, never ignored.
pub fn write_condition(headers: &HeaderMap) -> Result<Option<Condition>, Problem> {
    let values =
        |name| headers.get_all(name).iter().map(|value| value.to_str().unwrap_or_default().trim()).collect();
    let (matching, not_matching): (Vec<&str>, Vec<&str>) = (values(IF_MATCH), values(IF_NONE_MATCH));
    let test = match (matching.as_slice(), not_matching.as_slice()) {
        ([], []) => return Ok(None),
        (["*"], []) => Some(Test::Exists(true)),
        ([], ["*"]) => Some(Test::Exists(false)),
        ([tag], []) => parse_entity_tag(tag).map(|ts| Test::Ts(ts.0)),
        _ => None,
    };
    test.map(|test| Some(Condition { test: Some(test) })).ok_or_else(|| {
        Problem::invalid("unsupported condition")
            .hint("send one of `If-Match: \"TS\"`, `If-Match: *` and `If-None-Match: *`")
    })
}

/// Evaluates `Range` for a value. As the standard allows, a header with several ranges or another unit is ignored.
pub fn byte_range(headers: &HeaderMap, length: usize, version: Option<u64>) -> ByteRange {
    let parse = || {
        if headers.get(IF_RANGE).is_some_and(|tag| version.is_none_or(|ts| *tag != entity_tag(ts))) {
            return None;
        }
        let (first, last) = headers.get(RANGE)?.to_str().ok()?.strip_prefix("bytes=")?.split_once('-')?;
        match (first.parse::<usize>(), last.parse::<usize>()) {
            (Ok(first), Ok(last)) if first <= last => Some(first..last.saturating_add(1).min(length)),
            (Ok(first), Err(_)) if last.is_empty() => Some(first..length),
            (Err(_), Ok(suffix)) if first.is_empty() => Some(length.saturating_sub(suffix)..length),
            _ => None,
        }
    };
    match parse() {
        // An empty value has no range that a response could name.
        None | Some(Range { start: 0, .. }) if length == 0 => ByteRange::All,
        None => ByteRange::All,
        Some(range) if range.is_empty() => ByteRange::Unsatisfiable,
        Some(range) => ByteRange::Part(range),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(all: &[(&'static str, &'static str)]) -> HeaderMap {
        all.iter()
            .map(|(name, value)| (HeaderName::from_static(name), HeaderValue::from_static(value)))
            .collect()
    }

    #[test]
    fn a_condition_is_evaluated_or_refused() {
        let test =
            |all: &[_]| write_condition(&headers(all)).map(|condition| condition.and_then(|it| it.test));
        for tag in ["\"7\"", "W/\"7\"", "7"] {
            assert_eq!(test(&[("if-match", tag)]).unwrap(), Some(Test::Ts(7)));
        }
        assert_eq!(test(&[("if-none-match", "*")]).unwrap(), Some(Test::Exists(false)));
        for wrong in [("if-match", ""), ("if-match", "\"7\", \"8\""), ("if-none-match", "\"7\"")] {
            assert!(test(&[wrong]).is_err(), "{wrong:?}");
        }
        assert!(test(&[("if-match", "*"), ("if-none-match", "*")]).is_err());
    }

    #[test]
    fn a_value_with_uncommitted_writes_matches_no_tag() {
        let tagged = |name| headers(&[(name, "\"7\""), ("range", "bytes=2-3")]);
        assert!(expects_other_version(&tagged("if-match"), None));
        assert!(!is_unmodified(&tagged("if-none-match"), None));
        assert_eq!(byte_range(&tagged("if-range"), 10, None), ByteRange::All);
    }

    #[test]
    fn byte_ranges_stay_inside_the_value() {
        let range = |text, length| byte_range(&headers(&[("range", text)]), length, Some(7));
        assert_eq!(range("bytes=2-3", 10), ByteRange::Part(2..4));
        assert_eq!(range("bytes=2-99", 10), ByteRange::Part(2..10));
        assert_eq!(range("bytes=-3", 10), ByteRange::Part(7..10));
        assert_eq!(range("bytes=10-", 10), ByteRange::Unsatisfiable);
        assert_eq!((range("bytes=0-9", 0), range("bytes=0-1,4-5", 10)), (ByteRange::All, ByteRange::All));
        assert_eq!(
            byte_range(&headers(&[("range", "bytes=2-3"), ("if-range", "\"6\"")]), 10, Some(7)),
            ByteRange::All
        );
    }
}
