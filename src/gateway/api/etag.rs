//! Entity tags (RFC 9110, 8.8.3): a version, followed by a suffix for each way in which a response encodes it.
//!
//! For example, `"7"` is the raw value that was written at timestamp 7, and `"7-json-gzip"` is its row as compressed
//! JSON. A cache or a resumed download can thus distinguish the representations. `If-Match` compares only versions.

use std::fmt;

use axum::http::header::IF_MATCH;
use axum::http::{HeaderMap, HeaderName, HeaderValue};

use super::json::Ts;
use super::problem::Problem;

/// The maximum number of tags in the `If-Match` of a write. Each can cost one attempt.
pub const TAGS_MAX: usize = 16;
/// A version that nothing has.
pub const NO_VERSION: u64 = u64::MAX;

/// One representation of one version.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EntityTag {
    pub version: u64,
    /// The response is a key's row instead of its raw value.
    pub is_json: bool,
    /// Only a row is compressed.
    pub is_gzip: bool,
}

impl EntityTag {
    /// The tag of the plain representation.
    pub fn plain(version: u64) -> EntityTag {
        EntityTag { version, is_json: false, is_gzip: false }
    }

    /// Accepts a weak tag, because proxies weaken tags when they compress, and a timestamp whose quotes a shell has
    /// removed.
    pub fn parse(text: &str) -> Option<EntityTag> {
        let text = text.strip_prefix("W/").unwrap_or(text);
        let Some(tag) = unquote(text) else { return Ts::parse(text).map(|ts| EntityTag::plain(ts.0)) };
        let (digits, is_json, is_gzip) = match tag.split_once('-') {
            None => (tag, false, false),
            Some((digits, "json")) => (digits, true, false),
            Some((digits, "json-gzip")) => (digits, true, true),
            Some(_) => return None,
        };
        let is_number = digits.len() <= 19 && digits.bytes().all(|byte| byte.is_ascii_digit());
        Some(EntityTag { version: digits.parse().ok().filter(|_| is_number)?, is_json, is_gzip })
    }

    pub fn to_header(self) -> HeaderValue {
        self.to_string().parse().expect("a tag is printable ASCII")
    }
}

impl fmt::Display for EntityTag {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let json = if self.is_json { "-json" } else { "" };
        let gzip = if self.is_gzip { "-gzip" } else { "" };
        write!(f, "\"{}{json}{gzip}\"", self.version)
    }
}

/// The elements of a comma-separated header, over all its lines.
pub fn elements(headers: &HeaderMap, name: HeaderName) -> impl Iterator<Item = &str> {
    let lines = headers.get_all(name).into_iter().map(|line| line.to_str().unwrap_or_default());
    lines.flat_map(|line| line.split(',')).map(str::trim).filter(|element| !element.is_empty())
}

/// The versions that `If-Match` allows, newest first, or `None` if the header is absent or `*`. The list is never empty:
/// tags that are not from this API allow only [`NO_VERSION`].
pub fn expected_versions(headers: &HeaderMap) -> Result<Option<Vec<u64>>, Problem> {
    let tags: Vec<&str> = elements(headers, IF_MATCH).take(TAGS_MAX + 1).collect();
    if !headers.contains_key(IF_MATCH) || tags == ["*"] {
        return Ok(None);
    }
    if !(1..=TAGS_MAX).contains(&tags.len()) || !tags.iter().copied().all(is_well_formed) {
        return Err(Problem::invalid(format!("If-Match is neither `*` nor a list of 1 to {TAGS_MAX} ETags"))
            .hint("send the ETag of a response, with its quotes"));
    }
    let mut versions: Vec<u64> =
        tags.into_iter().filter_map(EntityTag::parse).map(|tag| tag.version).collect();
    versions.sort_unstable_by_key(|version| std::cmp::Reverse(*version));
    versions.dedup();
    Ok(Some(if versions.is_empty() { vec![NO_VERSION] } else { versions }))
}

/// A regular expression for the lists that [`expected_versions`] accepts.
pub fn list_pattern() -> String {
    let tag = r#"(W/)?("[!#-+.-~-]*"|[1-9][0-9]{0,18})"#;
    format!("^,*{tag}( *,[ ,]*{tag}){{0,{}}},*$", TAGS_MAX - 1)
}

fn is_well_formed(text: &str) -> bool {
    let is_opaque = |tag: &str| tag.bytes().all(|byte| byte.is_ascii_graphic() && byte != b'"');
    EntityTag::parse(text).is_some()
        || unquote(text.strip_prefix("W/").unwrap_or(text)).is_some_and(is_opaque)
}

fn unquote(text: &str) -> Option<&str> {
    text.strip_prefix('"')?.strip_suffix('"')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn if_match_names_versions_in_any_representation() {
        let versions = |lines: &[&str]| {
            let headers: HeaderMap =
                lines.iter().map(|line| (IF_MATCH, HeaderValue::from_str(line).unwrap())).collect();
            expected_versions(&headers)
        };
        for tag in [r#""7""#, r#"W/"7""#, "7", r#""7-json""#, r#"W/"7-json""#, r#""7-json-gzip", "other","#] {
            assert_eq!(versions(&[tag]).unwrap(), Some(vec![7]), "{tag}");
        }
        assert_eq!(versions(&[r#""7", "9""#, r#""0","7-json""#]).unwrap(), Some(vec![9, 7, 0]));
        assert_eq!(versions(&[r#""other", "7-br", "7-gzip", "+7""#]).unwrap(), Some(vec![NO_VERSION]));
        assert_eq!((versions(&[]).unwrap(), versions(&["*"]).unwrap()), (None, None));
        let too_many = "7,".repeat(TAGS_MAX + 1);
        for wrong in ["", "yesterday", r#"*, "7""#, r#""7" "8""#, r#""7"#, too_many.as_str()] {
            assert!(versions(&[wrong]).is_err(), "{wrong}");
        }
    }
}
