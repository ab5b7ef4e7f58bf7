//! Parses durations, sizes and keys from user input, and re-exports the formatting functions of
//! [`nodenomad_view::humanize`].
//!
//! Guarantees: a printed value can be parsed again. This module does not read the clock.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;

use bytes::Bytes;
use nodenomad_model::data::key::{Key, KeyRange, SYSTEM_PREFIX};
use nodenomad_model::metadata::config;
use nodenomad_view::escape;

use crate::output::exit::Exit;
use crate::output::failure::Failure;
pub use nodenomad_view::access::rule;
pub use nodenomad_view::humanize::{count, datetime, format_duration, parse_duration, size};

/// Parses a size such as `50MiB`, `1GiB` or `4096`.
pub fn parse_size(text: &str) -> Result<u64, String> {
    let bytes = config::Unit::Bytes.parse(text.trim()).filter(|bytes| *bytes > 0);
    bytes.ok_or_else(|| format!("expected a size such as 50MiB or 1GiB, not `{text}`"))
}

/// Parses a user key from an argument. System keys are rejected.
pub fn parse_user_key(arg: &OsStr) -> Result<Bytes, Failure> {
    validate_user_key(arg.as_bytes())
}

/// Like [`parse_user_key`], but takes bytes.
pub fn validate_user_key(name: &[u8]) -> Result<Bytes, Failure> {
    if name.starts_with(SYSTEM_PREFIX) {
        let shown = escape::short(name, 60);
        return Err(Failure::new(Exit::Forbidden, format!("{shown} is a reserved key"))
            .because("keys that start with `_/` hold cluster metadata")
            .hint("nomad meta get KEY to read it, nomad config set NAME VALUE to change a setting"));
    }
    match Key::from_name(name) {
        Ok(_) => Ok(Bytes::copy_from_slice(name)),
        Err(error) => Err(Failure::usage("invalid key").caused_by(&error)),
    }
}

/// Parses a bound of a range of user keys. A bound need not be a valid user key itself.
pub fn parse_bound(name: &[u8]) -> Result<Key, Failure> {
    let internal = [Key::FIRST_USER.as_bytes(), name].concat();
    Key::from_internal(internal.into())
        .map_err(|error| Failure::usage("invalid range bound").caused_by(&error))
}

/// Parses a range of user keys from `start` (inclusive) to `end` (exclusive).
pub fn parse_range(start: Option<&[u8]>, end: Option<&[u8]>) -> Result<KeyRange, Failure> {
    let start = start.map(parse_bound).transpose()?.unwrap_or(Key::FIRST_USER);
    let end = end.map(parse_bound).transpose()?;
    if end.as_ref().is_some_and(|end| *end < start) {
        return Err(Failure::usage("the range ends before it begins")
            .because("keys are ordered byte by byte, and END must not come before START")
            .hint("nomad range START END, and --reverse to read it backwards"));
    }
    Ok(KeyRange::new(start, end))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn durations_need_a_unit() {
        assert_eq!(parse_duration("30m"), Ok(Duration::from_secs(1_800)));
        assert_eq!(parse_duration("1h30m"), Ok(Duration::from_secs(5_400)));
        assert_eq!(parse_duration("250ms"), Ok(Duration::from_millis(250)));
        for invalid in ["", "30", "-5s", "5 parsecs", "0s", "999us", "99999999999999999999y"] {
            assert!(parse_duration(invalid).is_err(), "{invalid}");
        }
    }

    #[test]
    fn maximum_timestamp_can_be_formatted() {
        assert!(datetime(u64::MAX).starts_with("9999"));
    }

    #[test]
    fn system_keys_are_refused_with_exit_4() {
        assert_eq!(validate_user_key(b"_/x").unwrap_err().exit, Exit::Forbidden);
        assert_eq!(validate_user_key(b"").unwrap_err().exit, Exit::Usage);
        assert_eq!(validate_user_key(&[b'k'; 5000]).unwrap_err().exit, Exit::Usage);
        assert_eq!(validate_user_key(b"_x").unwrap(), Bytes::from_static(b"_x"));
    }

    #[test]
    fn bound_need_not_be_a_valid_user_key() {
        let below = parse_bound(b"_/a").unwrap();
        assert!(Key::from_name(b"^").unwrap() < below && below < Key::from_name(b"_0").unwrap());
        assert_eq!(parse_bound(b"").unwrap(), Key::FIRST_USER);
    }
}
