//! Compresses the appends that cross regions, where bandwidth is scarce and is billed. Within a region, processor time
//! limits throughput, so appends stay as they are.

use bytes::Bytes;

/// A smaller append fits one packet either way.
const COMPRESSED_MIN_BYTES: usize = 1024;
/// A larger append is one huge entry, whose compression would block a worker thread for too long.
const COMPRESSED_MAX_BYTES: usize = 1 << 20;

/// Returns the body of a `COMPRESSED_APPEND`, unless it would save less than an eighth of `append`.
pub fn compress(append: &[u8]) -> Option<Bytes> {
    if !(COMPRESSED_MIN_BYTES..=COMPRESSED_MAX_BYTES).contains(&append.len()) {
        return None;
    }
    let compressed = lz4_flex::block::compress_prepend_size(append);
    (compressed.len() <= append.len() - append.len() / 8).then(|| compressed.into())
}

/// Reverses [`compress`]. Returns `None` if the body is malformed.
pub fn decompress(body: &[u8]) -> Option<Bytes> {
    let (bytes, block) = lz4_flex::block::uncompressed_size(body).ok()?;
    if bytes > COMPRESSED_MAX_BYTES {
        return None;
    }
    lz4_flex::block::decompress(block, bytes).ok().filter(|append| append.len() == bytes).map(Bytes::from)
}

#[cfg(test)]
mod tests {
    use super::*;
    use nodenomad_net::rng::Rng;

    #[test]
    fn only_appends_that_shrink_are_compressed() {
        for bytes in [COMPRESSED_MIN_BYTES, COMPRESSED_MAX_BYTES] {
            let append = vec![7; bytes];
            assert_eq!(decompress(&compress(&append).unwrap()).unwrap(), append);
        }
        let rng = Rng::from_seed(1);
        let random: Vec<u8> = (0..1024).flat_map(|_| rng.number().to_le_bytes()).collect();
        for append in [random, vec![7; COMPRESSED_MIN_BYTES - 1], vec![7; COMPRESSED_MAX_BYTES + 1]] {
            assert_eq!(compress(&append), None);
        }
    }

    #[test]
    fn a_body_with_a_wrong_length_is_rejected() {
        let body = compress(&[7; 4096]).unwrap();
        for bytes in [4095, 4097, u32::MAX] {
            assert_eq!(decompress(&[&bytes.to_le_bytes(), &body[4..]].concat()), None);
        }
        assert_eq!((decompress(&body[..3]), decompress(&body[..body.len() - 1])), (None, None));
    }
}
