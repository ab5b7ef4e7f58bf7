//! `DUMP` and `RESTORE`, and the RDB format that they share with the files of Redis.
//!
//! A payload is a type byte, the value in the RDB format, the RDB version, and a CRC-64 of all that. `DUMP` writes the
//! plainest encoding of each type, which Redis converts when it loads the value. `RESTORE` also reads the compact
//! encodings of Redis 6.2 to 8 and of Valkey, whatever the version in the footer.

pub(crate) mod rdb;
pub(crate) mod packed;
pub(crate) mod element;
mod input;
mod stream;
mod groups;
pub(crate) mod decode;
mod encode;
pub(crate) mod file;
pub(crate) mod paged;
pub mod fuzzing;

use bytes::Bytes;
use nodenomad_model::clock::cluster_time::PendingStep;
use nodenomad_resp::reply::Reply;

use crate::collections::arguments::{integer_arg, syntax_error};
use crate::collections::view::{CommandError, WriteBuffer};

/// `DUMP key`
pub fn dump(args: &[Bytes], keys: &WriteBuffer) -> Result<Reply, CommandError> {
    let Some(row) = keys.row(&args[1])? else { return Ok(Reply::Nil) };
    Ok(Reply::Bulk(encode::payload(&args[1], row.content, keys)?))
}

/// The expiry times of the hash fields in a payload. An invalid payload has none.
pub fn field_expiries(payload: &Bytes) -> Vec<u64> {
    decode::payload(payload).unwrap_or_default().iter().filter_map(element::Element::expires_at_ms).collect()
}

/// `RESTORE key ttl payload [REPLACE] [ABSTTL] [IDLETIME seconds|FREQ frequency]`
pub fn restore(
    args: &[Bytes],
    keys: &mut WriteBuffer,
    now_ms: u64,
    step: PendingStep,
) -> Result<Reply, CommandError> {
    let (mut replaces, mut is_absolute, mut has_idle_time, mut has_frequency) = (false, false, false, false);
    let mut options = args[4..].iter();
    while let Some(option) = options.next() {
        let mut number = || integer_arg(options.next().ok_or_else(syntax_error)?);
        match &option.to_ascii_uppercase()[..] {
            b"REPLACE" => replaces = true,
            b"ABSTTL" => is_absolute = true,
            // These two are hints for the eviction of Redis. They are validated, and have no effect.
            b"IDLETIME" if !has_frequency => match number()? {
                0.. => has_idle_time = true,
                _ => return Err(CommandError::reject("ERR Invalid IDLETIME value, must be >= 0")),
            },
            b"FREQ" if !has_idle_time => match number()? {
                0..=255 => has_frequency = true,
                _ => return Err(CommandError::reject("ERR Invalid FREQ value, must be >= 0 and <= 255")),
            },
            _ => return Err(syntax_error()),
        }
    }
    let (key, exists) = (&args[1], keys.row(&args[1])?.is_some());
    if exists && !replaces {
        return Err(CommandError::reject("BUSYKEY Target key name already exists."));
    }
    let expires_at_ms = match integer_arg(&args[2])? {
        ..0 => return Err(CommandError::reject("ERR Invalid TTL value, must be >= 0")),
        0 => None,
        ms => Some(ms.saturating_add(if is_absolute { 0 } else { (now_ms + step.ms) as i64 }) as u64),
    };
    let elements = decode::payload(&args[3])?;
    if expires_at_ms.is_none_or(|at_ms| at_ms > now_ms) {
        element::replace(keys, key, &elements, expires_at_ms)?;
    } else if exists {
        keys.remove(key);
    }
    Ok(Reply::OK)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::collections::view::{MemoryView, attempt};
    use crate::collections::{self, CommandContext};
    use nodenomad_net::rng::Rng;

    fn run_restore(view: &mut MemoryView, payload: Bytes) -> Reply {
        let args = ["RESTORE".into(), "copy".into(), "0".into(), payload, "REPLACE".into()];
        attempt(view, |keys| restore(&args, keys, 0, PendingStep::default())).unwrap()
    }

    fn run_dump(view: &mut MemoryView, key: &'static str) -> Bytes {
        match attempt(view, |keys| dump(&["DUMP".into(), key.into()], keys)).unwrap() {
            Reply::Bulk(payload) => payload,
            other => panic!("{other:?}"),
        }
    }

    fn with_footer(body: &[u8]) -> Bytes {
        let mut writer = rdb::Writer::default();
        writer.raw(body);
        writer.finish()
    }

    #[test]
    fn mutated_payloads_with_valid_checksums_are_refused_or_restored_consistently() {
        let (mut view, rng) = (MemoryView::default(), Rng::from_seed(1));
        let mut bodies: Vec<Vec<u8>> = [
            &b"\x00\xc3\x09\x28\x01aa\xe0\x1b\x00\x01aa"[..],
            b"\x0b\x0c\x02\x00\x00\x00\x02\x00\x00\x00\x01\x00\x02\x00",
            b"\x0d\x10\x10\x00\x00\x00\x0d\x00\x00\x00\x02\x00\x00\x01a\x03\xf2\xff",
            b"\x11\x0c\x0c\x00\x00\x00\x02\x00\x81a\x02\x01\x01\xff",
            b"\x12\x01\x02\x0c\x0c\x00\x00\x00\x02\x00\x81a\x02\x01\x01\xff",
        ]
        .map(<[u8]>::to_vec)
        .to_vec();
        for line in
            ["HSET k a 1 b c", "RPUSH k a 300", "SADD k a 1", "ZADD k 1.5 a 2 b", "XADD k 5-1 a 1 b c"]
        {
            let args: Vec<Bytes> = line.split(' ').map(Bytes::from).collect();
            let context = CommandContext::new(0, 0);
            view.clear();
            collections::run(collections::find(&args[0]).unwrap(), &args, &mut view, context).unwrap();
            let payload = run_dump(&mut view, "k");
            bodies.push(payload[..payload.len() - rdb::FOOTER_BYTES].to_vec());
        }
        let mut refused = 0;
        for body in &bodies {
            assert_eq!(run_restore(&mut view, with_footer(body)), Reply::OK, "{body:?}");
            for end in 0..body.len() {
                assert_ne!(run_restore(&mut view, with_footer(&body[..end])), Reply::OK, "{body:?} to {end}");
            }
            for _ in 0..3000 {
                let mut mutated = body.clone();
                for _ in 0..rng.between(1, 4) {
                    mutated[rng.between(0, body.len() as u64) as usize] = rng.number() as u8;
                }
                if run_restore(&mut view, with_footer(&mutated)) == Reply::OK {
                    let payload = run_dump(&mut view, "copy");
                    assert_eq!(run_restore(&mut view, payload), Reply::OK, "{mutated:?}");
                } else {
                    refused += 1;
                }
            }
        }
        assert!(refused > 1000 * bodies.len(), "{refused}");
    }

    fn from_hex(text: &str) -> Bytes {
        (0..text.len()).step_by(2).map(|at| u8::from_str_radix(&text[at..at + 2], 16).unwrap()).collect()
    }

    #[test]
    fn payloads_of_other_releases_are_restored() {
        let mut view = MemoryView::default();
        for line in include_str!("fixtures/payloads.hex").lines().filter(|line| !line.starts_with('#')) {
            let (name, payload) = line.split_once(' ').unwrap();
            let payload = from_hex(payload);
            assert_eq!(run_restore(&mut view, payload.clone()), Reply::OK, "{name}");
            let dumped = run_dump(&mut view, "copy");
            let [ours, theirs] = [&dumped, &payload].map(|payload| decode::payload(payload).unwrap());
            assert!(theirs.iter().all(|element| ours.contains(element)), "{name}: {ours:?} {theirs:?}");
            // The owner of released entries becomes an ordinary consumer.
            assert_eq!(ours.len(), theirs.len() + usize::from(name.contains("released")), "{name}");
            if name == "redis-7.4-expiring-table" {
                assert_eq!(dumped, payload);
            }
            if name.contains("expiring") {
                let expiring = element::Element::Field("a".into(), "1".into(), Some(4_102_444_800_000));
                assert_eq!(theirs[0], expiring, "{name}");
                assert!(matches!(theirs[1], element::Element::Field(_, _, None)), "{name}");
            }
        }
    }

    #[test]
    fn hash_whose_fields_have_all_expired_is_not_created() {
        let mut view = MemoryView::default();
        view.now_ms = 9;
        let payload = with_footer(b"\x18\x05\0\0\0\0\0\0\0\x01\x01\x01a\x01b");
        assert_eq!(run_restore(&mut view, payload), Reply::OK);
        assert!(!view.remove(&"copy".into()));
    }

    #[test]
    fn unknown_encoding_is_named() {
        // The second is a hash only in Valkey.
        for encoding in [28, 22] {
            let reply = run_restore(&mut MemoryView::default(), with_footer(&[encoding, 0]));
            let expected = format!("ERR unsupported encoding: type {encoding} of RDB version 11");
            assert_eq!(reply, Reply::error(expected));
        }
    }

    #[test]
    fn decompressed_size_is_checked_before_allocation() {
        let reply =
            run_restore(&mut MemoryView::default(), with_footer(b"\x00\xc3\x02\x80\x7f\xff\xff\xff\x00a"));
        assert!(matches!(&reply, Reply::Error(text) if text.contains("would process more")), "{reply:?}");
    }
}
