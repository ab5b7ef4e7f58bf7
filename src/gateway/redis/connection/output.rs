//! The output buffer for encoded replies. Large strings are referenced instead of copied.

use std::collections::VecDeque;
use std::io::IoSlice;

use bytes::{Buf, Bytes, BytesMut};
use nodenomad_resp::reply::Sink;

/// A buffer of this size is not grown further, because growing would copy it.
const CHUNK_BYTES: usize = 256 << 10;

#[derive(Default)]
pub struct OutputBuffer {
    /// No chunk is empty.
    chunks: VecDeque<Bytes>,
    chunk_bytes: usize,
    tail: BytesMut,
}

impl OutputBuffer {
    fn push(&mut self, chunk: Bytes) {
        self.chunk_bytes += chunk.len();
        self.chunks.extend(Some(chunk).filter(|chunk| !chunk.is_empty()));
    }

    fn close_tail(&mut self) {
        let tail = std::mem::take(&mut self.tail);
        self.push(tail.freeze());
    }
}

impl Sink for OutputBuffer {
    fn buffer(&mut self) -> &mut BytesMut {
        if self.tail.len() >= CHUNK_BYTES {
            self.close_tail();
        }
        &mut self.tail
    }

    fn share(&mut self, bytes: &Bytes) {
        self.close_tail();
        self.push(bytes.clone());
    }
}

impl Buf for OutputBuffer {
    fn remaining(&self) -> usize {
        self.chunk_bytes + self.tail.len()
    }

    fn chunk(&self) -> &[u8] {
        self.chunks.front().map_or(&self.tail, |chunk| chunk)
    }

    fn chunks_vectored<'a>(&'a self, slices: &mut [IoSlice<'a>]) -> usize {
        let chunks = self.chunks.iter().map(|chunk| &chunk[..]).chain([&self.tail[..]]);
        slices.iter_mut().zip(chunks).map(|(slice, chunk)| *slice = IoSlice::new(chunk)).count()
    }

    fn advance(&mut self, mut count: usize) {
        while let Some(chunk) = self.chunks.front_mut().filter(|_| count > 0) {
            let taken = count.min(chunk.len());
            chunk.advance(taken);
            (count, self.chunk_bytes) = (count - taken, self.chunk_bytes - taken);
            if chunk.is_empty() {
                self.chunks.pop_front();
            }
        }
        self.tail.advance(count);
    }
}

#[cfg(test)]
mod tests {
    use nodenomad_resp::reply::{Protocol, Reply, SHARED_MIN_BYTES};

    use super::*;

    #[test]
    fn chunked_output_matches_one_buffer_and_shares_large_strings() {
        let large = Bytes::from(vec![b'x'; SHARED_MIN_BYTES]);
        let mut all: Vec<Reply> = (0..CHUNK_BYTES / 4).map(|n| Reply::bulk(n.to_string())).collect();
        all.extend([Reply::Bulk(large.clone()), Reply::Bulk(large.clone()), Reply::Nil]);
        let (reply, mut whole, mut output) = (Reply::Array(all), BytesMut::new(), OutputBuffer::default());
        reply.encode(Protocol::Resp2, &mut whole);
        reply.encode(Protocol::Resp2, &mut output);
        assert_eq!(output.chunks.iter().filter(|chunk| chunk.as_ptr() == large.as_ptr()).count(), 2);
        while output.has_remaining() {
            assert_eq!(output.remaining(), whole.len());
            let mut slices = [IoSlice::new(&[]); 3];
            let count = output.chunks_vectored(&mut slices);
            let bytes: Vec<u8> =
                slices[..count].iter().flat_map(|slice| slice.iter().copied()).take(100_003).collect();
            assert_eq!(bytes, whole.split_to(bytes.len()));
            output.advance(bytes.len());
        }
        assert!(whole.is_empty());
    }
}
