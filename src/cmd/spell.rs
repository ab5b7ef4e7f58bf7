//! Durations, sizes and keys as people write them, and, from [`nodenomad_tui::spell`], how they read them.
//!
//! Promises: what is printed can be typed back. Does not: read a clock.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::time::Duration;

use bytes::Bytes;

use crate::exit::Exit;
use crate::fail::Failure;
use nodenomad_model::config;
use nodenomad_model::key::{Key, KeyRange, SYSTEM_PREFIX};
use nodenomad_model::wire::RuleRecord;
use nodenomad_tui::escape;
pub use nodenomad_tui::spell::{count, moment, size, span};

/// `30m`, `1h30m`, `250ms`. At least a millisecond.
pub fn duration(text: &str) -> Result<Duration, String> {
    let given = humantime::parse_duration(text)
        .map_err(|_| format!("write it like 30s, 5m or 1h30m, not `{text}`"))?;
    match given.as_millis() {
        0 => Err("it must be at least 1ms".to_owned()),
        ms if u64::try_from(ms).is_err() => Err("that is longer than anything lasts".to_owned()),
        ms => Ok(Duration::from_millis(ms as u64)),
    }
}

/// `50MiB`, `1GiB`, `4096`.
pub fn bytes(text: &str) -> Result<u64, String> {
    let bytes = config::Unit::Bytes.parse(text.trim()).filter(|bytes| *bytes > 0);
    bytes.ok_or_else(|| format!("write it like 50MiB or 1GiB, not `{text}`"))
}

/// A user's key as typed. The cluster's own keys are not for `kv`.
pub fn user_key(typed: &OsStr) -> Result<Bytes, Failure> {
    user_key_bytes(typed.as_bytes())
}

/// Like [`user_key`], from bytes.
pub fn user_key_bytes(name: &[u8]) -> Result<Bytes, Failure> {
    if name.starts_with(SYSTEM_PREFIX) {
        let shown = escape::short(name, 60);
        return Err(Failure::new(Exit::Forbidden, format!("{shown} is not a key for you to use"))
            .because("keys that start with `_/` belong to the cluster itself")
            .cure("nomad meta get KEY to read it, nomad config set NAME VALUE to change a setting"));
    }
    match Key::from_name(name) {
        Ok(_) => Ok(Bytes::copy_from_slice(name)),
        Err(error) => Err(Failure::usage("that is not a key").caused_by(&error)),
    }
}

/// A bound of a range of user keys: any bytes, also such as no user key has.
pub fn user_bound(name: &[u8]) -> Result<Key, Failure> {
    let internal = [Key::FIRST_USER.as_bytes(), name].concat();
    Key::from_internal(internal.into())
        .map_err(|error| Failure::usage("that is not a bound").caused_by(&error))
}

/// The user keys from one up to before another.
pub fn user_range(start: Option<&[u8]>, end: Option<&[u8]>) -> Result<KeyRange, Failure> {
    let start = start.map(user_bound).transpose()?.unwrap_or(Key::FIRST_USER);
    let end = end.map(user_bound).transpose()?;
    if end.as_ref().is_some_and(|end| *end < start) {
        return Err(Failure::usage("the range ends before it begins")
            .because("keys are ordered byte by byte, and END must not come before START")
            .cure("nomad range START END, and --reverse to read it backwards"));
    }
    Ok(KeyRange::new(start, end))
}

/// A rule as it was typed, also one that this program does not know.
pub fn rule(rule: &RuleRecord) -> String {
    match rule.prefix.is_empty() {
        true => escape::cell(rule.verb.as_bytes()),
        false => escape::cell(&[rule.verb.as_bytes(), b":", &rule.prefix].concat()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_need_a_unit() {
        assert_eq!(duration("30m"), Ok(Duration::from_secs(1_800)));
        assert_eq!(duration("1h30m"), Ok(Duration::from_secs(5_400)));
        assert_eq!(duration("250ms"), Ok(Duration::from_millis(250)));
        for wrong in ["", "30", "-5s", "5 parsecs", "0s", "999us", "99999999999999999999y"] {
            assert!(duration(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn the_last_timestamp_can_be_printed() {
        assert!(moment(u64::MAX).starts_with("9999"));
    }

    #[test]
    fn system_keys_are_refused_with_exit_4() {
        assert_eq!(user_key_bytes(b"_/x").unwrap_err().exit, Exit::Forbidden);
        assert_eq!(user_key_bytes(b"").unwrap_err().exit, Exit::Usage);
        assert_eq!(user_key_bytes(&[b'k'; 5000]).unwrap_err().exit, Exit::Usage);
        assert_eq!(user_key_bytes(b"_x").unwrap(), Bytes::from_static(b"_x"));
    }

    #[test]
    fn a_bound_may_lie_where_no_user_key_is() {
        let below = user_bound(b"_/a").unwrap();
        assert!(Key::from_name(b"^").unwrap() < below && below < Key::from_name(b"_0").unwrap());
        assert_eq!(user_bound(b"").unwrap(), Key::FIRST_USER);
    }
}
