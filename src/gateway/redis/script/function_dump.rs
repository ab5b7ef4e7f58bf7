//! The payload of `FUNCTION DUMP` and `FUNCTION RESTORE`, in the format of Redis 7, so that libraries can move in both
//! directions.
//!
//! Each library is a type byte and its code as an RDB string. The footer is that of `DUMP`.

use bytes::Bytes;

use super::libraries::check_limits;
use crate::values::budget::Budget;
use crate::values::dump::rdb::{LIBRARY, Reader, Writer};

const DAMAGED: &str = "ERR DUMP payload version or checksum are wrong";
const MALFORMED: &str = "ERR Failed loading library payload";

/// Returns the payload for the code of these libraries.
pub fn encode<'a>(libraries: impl Iterator<Item = &'a Bytes>) -> Bytes {
    let mut writer = Writer::default();
    for code in libraries {
        writer.raw(&[LIBRARY]);
        writer.string(code);
    }
    writer.finish()
}

/// Returns the code of each library in a payload, or the error reply.
pub fn decode(payload: &Bytes) -> Result<Vec<Bytes>, String> {
    let mut reader = Reader::open(payload).map_err(|_| DAMAGED)?;
    let (mut libraries, mut bytes, mut budget) = (Vec::new(), 0, Budget::default());
    while let Ok(kind) = reader.byte() {
        if kind != LIBRARY {
            return Err("ERR given type is not a function".to_owned());
        }
        let code = reader.string(&mut budget).map_err(|_| MALFORMED)?;
        bytes += code.len();
        check_limits(libraries.len() + 1, bytes)?;
        // The cache keeps the code, which must not keep the whole payload in memory.
        libraries.push(Bytes::copy_from_slice(&code));
    }
    Ok(libraries)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::script::libraries::LIBRARIES_MAX_BYTES;
    use nodenomad_net::rng::Rng;

    fn with_footer(body: &[u8]) -> Bytes {
        let mut writer = Writer::default();
        writer.raw(body);
        writer.finish()
    }

    #[test]
    fn payloads_round_trip_and_match_redis() {
        assert_eq!(encode([].iter()), &b"\x0b\x004D\xe13\xf2\xe0KS"[..]);
        let libraries = [0, 63, 64, 16_383, 16_384].map(|length| Bytes::from(vec![b'x'; length]));
        assert_eq!(decode(&encode(libraries.iter())).unwrap(), libraries);
        let compressed = with_footer(b"\xf5\xc3\x06\x0c\x01ab\xe0\x01\x01");
        assert_eq!(decode(&compressed).unwrap(), ["abababababab"]);
    }

    #[test]
    fn payloads_of_later_versions_are_accepted() {
        let mut writer = Writer::default();
        writer.raw(b"\xf5\x01a");
        assert_eq!(decode(&writer.finish_as(80)).unwrap(), ["a"]);
    }

    #[test]
    fn malformed_and_oversized_payloads_are_refused() {
        let mut flipped = with_footer(b"\xf5\x01a").to_vec();
        flipped[2] ^= 1;
        assert_eq!(decode(&flipped.into()).unwrap_err(), DAMAGED);
        assert_eq!(decode(&with_footer(b"\xf5\xc3\x00\x80\xff\xff\xff\xff")).unwrap_err(), MALFORMED);
        let too_large = Bytes::from(vec![b'x'; LIBRARIES_MAX_BYTES + 1]);
        assert!(decode(&encode([too_large].iter())).unwrap_err().contains("at most"));
        let rng = Rng::from_seed(1);
        for _ in 0..10_000 {
            let (stored, original) = (rng.between(0, 8) as u8, rng.between(0, 12) as u8);
            let random = (0..stored).map(|_| rng.number() as u8 & 0xe1);
            let body: Vec<u8> = [LIBRARY, 0xc3, stored, original].into_iter().chain(random).collect();
            let decoded = decode(&with_footer(&body));
            assert!(
                decoded.map_or_else(|error| error == MALFORMED, |all| all[0].len() == usize::from(original))
            );
        }
    }
}
