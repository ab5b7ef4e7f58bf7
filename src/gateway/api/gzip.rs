//! gzip for response bodies and gRPC messages. Decompression allocates only the length that the data states, so the
//! caller can check and reserve that length first.

use std::io::{self, Read as _, Write as _};

use flate2::Compression;
use flate2::bufread::GzDecoder;
use flate2::write::GzEncoder;

/// Smaller responses are not compressed.
const COMPRESSED_MIN_BYTES: usize = 1024;
/// Larger responses are not compressed, because that would occupy a worker thread for too long.
pub const COMPRESSED_MAX_BYTES: usize = 4 << 20;
const MAGIC: [u8; 2] = [0x1f, 0x8b];

/// Whether a response of this length is compressed for a client that accepts gzip.
pub fn is_worthwhile(length: usize) -> bool {
    (COMPRESSED_MIN_BYTES..=COMPRESSED_MAX_BYTES).contains(&length)
}

pub fn compress(data: &[u8]) -> Vec<u8> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
    encoder.write_all(data).and_then(|()| encoder.finish()).expect("a vector accepts all writes")
}

/// The decompressed length that the data's trailer states (RFC 1952, 2.3.1), or 0 if the data is not gzip.
pub(super) fn stated_length(compressed: &[u8]) -> usize {
    let length = compressed.last_chunk::<4>().filter(|_| compressed.starts_with(&MAGIC));
    length.map_or(0, |length| u32::from_le_bytes(*length) as usize)
}

/// Decompresses exactly one gzip member of the stated length.
pub(super) fn decompress(compressed: &[u8]) -> io::Result<Vec<u8>> {
    let mut data = vec![0; stated_length(compressed)];
    let mut decoder = GzDecoder::new(compressed);
    decoder.read_exact(&mut data)?;
    // This read also verifies the checksum.
    if decoder.read(&mut [0])? != 0 || !decoder.into_inner().is_empty() {
        return Err(io::Error::other("the gzip data is longer than it states"));
    }
    Ok(data)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_intact_data_of_the_stated_length_is_decompressed() {
        let data = vec![7; 5000];
        let compressed = compress(&data);
        assert_eq!(decompress(&compressed).unwrap(), data);
        assert!(decompress(&compress(b"")).unwrap().is_empty());
        let (content, trailer) = compressed.split_at(compressed.len() - 8);
        let stating = |length: u32| [content, &trailer[..4], &length.to_le_bytes()[..]].concat();
        let wrong_checksum = [content, &[0; 4][..], &trailer[4..]].concat();
        for wrong in
            [stating(0), stating(4999), stating(5001), wrong_checksum, compressed.repeat(2), data, Vec::new()]
        {
            assert!(decompress(&wrong).is_err(), "{wrong:?}");
        }
    }
}
