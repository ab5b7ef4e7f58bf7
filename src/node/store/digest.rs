//! A digest of what a shard holds, for comparing replicas.
//!
//! Promises: replicas that applied the same entries have the same digest, whatever each has flushed, swept,
//! copied or forgotten; replicas that a read at or above the watermark could tell apart have different ones.
//! Does not compare.
//!
//! What is hashed: the replicated state, then each key of the shard in order that has a version above the
//! watermark or a live one at it, with the versions above, newest first, and the one at it.
//!
//! An entry of the log can ask all replicas for one, so that they speak of the same moment ([`Store::word`]).

use std::ops::ControlFlow;
use std::sync::Arc;

use prost::Message;

use nodenomad_model::job::verify::Word;
use nodenomad_model::key::KeyRange;
use nodenomad_model::time::Timestamp;
use nodenomad_model::wire;

use super::engine::EngineError;
use super::error::StoreError;
use super::frame::Frame;
use super::handle::{Applier, Shared, Store};
use super::record::{self, Outline};

/// What a shard held at one log entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Digest {
    pub applied: wire::LogId,
    pub digest: [u8; 32],
    /// Keys that were hashed.
    pub keys: u64,
}

/// Called by long work after each of its pieces; may stand still.
type Rest<'a> = Box<dyn FnMut() + 'a>;

impl Store {
    /// The digest as of the entry that was last applied when this is *called* (not: first polled). Entries
    /// may be applied meanwhile.
    ///
    /// # Errors
    /// `Unfit` if nothing was applied yet; otherwise those of [`Store::get`].
    pub fn digest(&self) -> impl Future<Output = Result<Digest, StoreError>> + Send + use<> {
        let shared = self.shared.clone();
        let frame = self.frame();
        async move {
            let frame = frame?;
            let digest = shared.exec.behind(move || frame.digest(None)).await;
            digest.map_err(|error| shared.sort(error))
        }
    }

    /// What this replica has to say about the last entry that asked it for a digest.
    pub fn word(&self) -> Word {
        // In this order: a question it has met is never told with less applied than that.
        let word = *self.shared.word.lock();
        let applied_index = self.shared.seen.read().applied.map_or(0, |applied| applied.index);
        Word { applied_index, ..word }
    }
}

impl Shared {
    /// Has a digest made of what is visible now, as the entry `asked` wants: in the background, since what is
    /// applied meanwhile is not in it.
    pub(super) fn answer(self: &Arc<Shared>, applier: &Applier, asked: wire::LogId, gently: bool) {
        *self.word.lock() = Word { asked_index: asked.index, ..Word::default() };
        let (frame, shared) = (self.frame(applier, asked), self.clone());
        self.exec.spawn(async move {
            let make = {
                let shared = shared.clone();
                move || frame.digest(gently.then(|| shared.rests(&frame)))
            };
            let digest = shared.exec.behind(make).await;
            let mut word = shared.word.lock();
            match digest.map_err(|error| shared.sort(error)) {
                _ if word.asked_index != asked.index => {} // it was asked again
                Ok(made) => word.digest = Some(made.digest),
                // It has no answer and will have none.
                Err(_) => *word = Word::default(),
            }
        });
    }

    /// Rests of who looks at `frame`, until the file has been written since: from then on that costs room in
    /// it, and memory.
    fn rests<'a>(&'a self, frame: &'a Frame) -> Rest<'a> {
        let mut gentle = self.exec.gentle();
        Box::new(move || {
            if frame.shows(&self.seen.read().picture) {
                gentle.rest();
            }
        })
    }
}

impl Frame {
    fn digest(&self, rest: Option<Rest<'_>>) -> Result<Digest, EngineError> {
        let mut content = Gathered { rest, ..Gathered::default() };
        content.add(|to| to.extend(self.state.encode_to_vec()));
        let keys = match &self.range {
            Some(range) => self.hash_rows(range, Timestamp(self.state.watermark), &mut content)?,
            None => 0,
        };
        Ok(Digest { applied: self.applied, digest: content.finish(), keys })
    }

    /// Hashes what is seen of a range at and above a watermark; how many keys that was.
    fn hash_rows(
        &self,
        range: &KeyRange,
        watermark: Timestamp,
        content: &mut Gathered<'_>,
    ) -> Result<u64, EngineError> {
        let mut keys = 0;
        self.each(range, watermark, |key, versions| {
            keys += 1;
            content.add(|to| to.extend_from_slice(key.as_bytes()));
            content.bytes.extend_from_slice(&(versions.len() as u64).to_be_bytes());
            for (version, _) in versions {
                let value = version.value.as_deref().unwrap_or_default();
                content.add(|to| record::encode(&Outline::of(version), value, to));
            }
            ControlFlow::Continue(())
        })?;
        Ok(keys)
    }

    /// A digest of the rows of a range alone, as seen at and above a watermark.
    pub(super) fn digest_rows(
        &self,
        range: &KeyRange,
        watermark: Timestamp,
    ) -> Result<[u8; 32], EngineError> {
        let mut content = Gathered::default();
        self.hash_rows(range, watermark, &mut content)?;
        Ok(content.finish())
    }
}

/// Bytes hashed at once. BLAKE3 hashes kilobytes side by side, but only those that it is given together and
/// that begin at a multiple of their number: row by row a digest of 256 MiB took twice as long.
const HASHED_AT_ONCE: usize = 64 << 10;

/// What is hashed: pieces, each behind its length.
#[derive(Default)]
struct Gathered<'a> {
    hasher: blake3::Hasher,
    /// Not hashed yet.
    bytes: Vec<u8>,
    rest: Option<Rest<'a>>,
}

impl Gathered<'_> {
    /// Adds what `write` appends.
    fn add(&mut self, write: impl FnOnce(&mut Vec<u8>)) {
        let length_at = self.bytes.len();
        let begin = length_at + size_of::<u64>();
        self.bytes.resize(begin, 0);
        write(&mut self.bytes);
        let length = (self.bytes.len() - begin) as u64;
        self.bytes[length_at..begin].copy_from_slice(&length.to_be_bytes());
        let whole = self.bytes.len() - self.bytes.len() % HASHED_AT_ONCE;
        if whole > 0 {
            self.hasher.update(&self.bytes[..whole]);
            self.bytes.drain(..whole);
            self.rest.iter_mut().for_each(|rest| rest());
        }
    }

    fn finish(mut self) -> [u8; 32] {
        self.hasher.update(&self.bytes).finalize().into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Digests are compared between versions of this program: they must be what they were when each piece was
    /// hashed alone.
    #[test]
    fn it_is_the_same_however_much_is_hashed_at_once() {
        let (mut gathered, mut alone) = (Gathered::default(), blake3::Hasher::new());
        for bytes in [0, 1, 999, HASHED_AT_ONCE - 8, HASHED_AT_ONCE, 3 * HASHED_AT_ONCE + 1, 17] {
            let piece = vec![bytes as u8; bytes];
            gathered.add(|to| to.extend_from_slice(&piece));
            alone.update(&(bytes as u64).to_be_bytes()).update(&piece);
        }
        assert_eq!(gathered.finish(), *alone.finalize().as_bytes());
    }
}
