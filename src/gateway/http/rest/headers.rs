//! Headers for content negotiation, conditions and byte ranges (RFC 9110), and for the prefixes that a read skips.

use std::ops::Range;

use axum::http::header::{ACCEPT, IF_MATCH, IF_NONE_MATCH, IF_RANGE, RANGE};
use axum::http::{HeaderMap, HeaderName, HeaderValue};
use nodenomad_api::Call;
use nodenomad_api::etag::{EntityTag, elements};
use nodenomad_model::data::key::KeyRange;

use crate::respond::accepts_gzip;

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

/// Whether the client prefers this media type to the endpoint's default, which is JSON, or the raw value if `media_type`
/// is JSON. Many libraries list JSON before `*/*` on their own, so a list with a wildcard is no choice.
pub fn accepts(headers: &HeaderMap, media_type: &str) -> bool {
    const JSON: &str = "application/json";
    let default = if media_type == JSON { "application/octet-stream" } else { JSON };
    let (mut is_preferred, mut best_weight) = (false, 0.0);
    for element in elements(headers, ACCEPT) {
        let mut parts = element.split(';').map(str::trim);
        let name = parts.next().unwrap_or_default();
        if name.ends_with("/*") {
            return false;
        }
        let weight = parts.find_map(|part| part.strip_prefix("q=")?.parse::<f32>().ok()).unwrap_or(1.0);
        let is_named = name.eq_ignore_ascii_case(media_type);
        if weight > best_weight && (is_named || name.eq_ignore_ascii_case(default)) {
            (is_preferred, best_weight) = (is_named, weight);
        }
    }
    is_preferred
}

/// The tag of a raw value.
pub fn entity_tag(ts: u64) -> HeaderValue {
    EntityTag::plain(ts).to_header()
}

/// The tag for status 304, if `If-None-Match` names a representation that can stand for the selected one.
pub fn unmodified_tag(headers: &HeaderMap, selected: EntityTag) -> Option<EntityTag> {
    // Programs send the plain tag for a row too. A browser does so when it has cached the raw value, which it would
    // then return instead of the row.
    let is_browser = headers.contains_key("sec-fetch-site");
    elements(headers, IF_NONE_MATCH).find_map(|element| {
        let tag = if element == "*" { selected } else { EntityTag::parse(element)? };
        if tag == EntityTag::plain(selected.version) && !is_browser {
            return Some(selected);
        }
        let is_acceptable = !tag.is_gzip || accepts_gzip(headers);
        (is_acceptable && selected == EntityTag { is_gzip: false, ..tag }).then_some(tag)
    })
}

/// Whether `If-Match` names only other versions than the one that a read has found. A value with uncommitted writes
/// has no version.
pub fn expects_other_version(headers: &HeaderMap, version: Option<u64>) -> bool {
    let matches = |element: &str| {
        element == "*" || EntityTag::parse(element).is_some_and(|tag| Some(tag.version) == version)
    };
    headers.contains_key(IF_MATCH) && !elements(headers, IF_MATCH).any(matches)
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
    fn a_list_of_media_types_is_a_choice_unless_it_has_a_wildcard() {
        let (json, lines) = ("application/json", "application/x-ndjson");
        for (accept, media_type, is_chosen) in [
            ("application/x-ndjson, application/problem+json", lines, true),
            ("application/problem+json, Application/X-NDJSON; charset=utf-8", lines, true),
            ("application/json, application/x-ndjson", lines, false),
            ("application/json;q=0.5, application/x-ndjson", lines, true),
            ("application/x-ndjson;q=0", lines, false),
            ("application/json, application/problem+json", json, true),
            ("application/octet-stream, application/json", json, false),
            ("application/json, text/plain, */*", json, false),
        ] {
            assert_eq!(accepts(&headers(&[("accept", accept)]), media_type), is_chosen, "{accept}");
        }
    }

    #[test]
    fn only_a_tag_of_the_selected_representation_is_unmodified() {
        let browser = ("sec-fetch-site", "same-origin");
        let gzip = ("accept-encoding", "gzip");
        let curl = ("user-agent", "curl");
        for (known, other, is_json, expected) in [
            (r#""7""#, curl, true, Some(r#""7-json""#)),
            (r#""7""#, browser, true, None),
            (r#""7""#, browser, false, Some(r#""7""#)),
            ("*", curl, true, Some(r#""7-json""#)),
            (r#""7-json""#, curl, false, None),
            (r#""7-json-gzip""#, curl, true, None),
            (r#""6-json", "7-gzip", W/"7-json-gzip""#, gzip, true, Some(r#""7-json-gzip""#)),
        ] {
            let selected = EntityTag { is_json, ..EntityTag::plain(7) };
            let tag = unmodified_tag(&headers(&[("if-none-match", known), other]), selected);
            assert_eq!(tag.map(|tag| tag.to_string()).as_deref(), expected, "{known} {other:?}");
        }
    }

    #[test]
    fn a_value_with_uncommitted_writes_matches_no_tag() {
        let tagged = |name| headers(&[(name, "\"7\""), ("range", "bytes=2-3")]);
        assert!(expects_other_version(&tagged("if-match"), None));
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
