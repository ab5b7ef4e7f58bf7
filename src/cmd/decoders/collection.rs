//! Fuzz target for stored collections. The input is the head followed by the pages in order, each with a
//! two-byte length prefix.

use std::collections::BTreeMap;

use bytes::{Buf, Bytes};
use nodenomad_model::data::collection::dict::{Hash, Set};
use nodenomad_model::data::collection::list::List;
use nodenomad_model::data::collection::sorted_set::SortedSet;
use nodenomad_model::data::collection::stream::{Id, Stream};
use nodenomad_model::data::collection::{Collection, CollectionError, End, Kind, PageNumber, Pages, Sizes};

/// The number of entries in a sample, which is more than fit in the head.
const ENTRIES: u64 = 40;

#[derive(Clone, Default)]
struct MemoryPages {
    pages: BTreeMap<PageNumber, Bytes>,
    now_ms: u64,
}

impl Pages for MemoryPages {
    fn page(&self, number: PageNumber) -> Option<Bytes> {
        self.pages.get(&number).cloned()
    }

    fn sizes(&self) -> Sizes {
        Sizes { head_bytes: 160, page_bytes: 160, apart_bytes: 24 }
    }

    fn now_ms(&self) -> Option<u64> {
        Some(self.now_ms)
    }
}

/// Reads the whole collection and then modifies it.
pub fn read(bytes: &[u8]) {
    let (mut rest, mut pieces) = (bytes, Vec::new());
    while rest.len() >= 2 {
        let length = usize::from(rest.get_u16()).min(rest.len());
        let (piece, after) = rest.split_at(length);
        pieces.push(Bytes::copy_from_slice(piece));
        rest = after;
    }
    let mut pieces = pieces.into_iter();
    let Some(head) = pieces.next() else { return };
    // Half of the expiring fields in the sample have expired.
    let pages = MemoryPages { pages: (1..).zip(pieces).collect(), now_ms: ENTRIES / 2 };
    // Any result is acceptable, as long as there is no panic.
    _ = match Kind::from_head(&head) {
        Some(Kind::Hash) => work(&head, pages, |hash: &mut Hash| {
            hash.all()?;
            hash.put(&name(3), name(5)).map(drop)
        }),
        Some(Kind::Set) => work(&head, pages, |set: &mut Set| {
            set.scan(0, 5)?;
            set.remove(&name(3)).map(drop)
        }),
        Some(Kind::List) => work(&head, pages, |list: &mut List| {
            list.range(0..list.len())?;
            list.pop(End::Last, 2).map(drop)
        }),
        Some(Kind::SortedSet) => work(&head, pages, |set: &mut SortedSet| {
            set.range(0..set.len())?;
            set.put(&name(3), 1.5).map(drop)
        }),
        Some(Kind::Stream) => work(&head, pages, |stream: &mut Stream| {
            stream.range(0..stream.len())?;
            stream.remove(0..stream.len() / 2)
        }),
        None => Ok(()),
    };
}

fn work<C: Collection<'static>>(
    head: &Bytes,
    pages: MemoryPages,
    work: impl FnOnce(&mut C) -> Result<(), CollectionError>,
) -> Result<(), CollectionError> {
    let mut collection = C::open(Some(head), Box::new(pages))?;
    work(&mut collection)?;
    collection.finish().map(drop)
}

fn name(n: u64) -> Bytes {
    format!("name{n}").into()
}

/// Returns one sample of each type. Types that have values include one that is stored out of line.
pub fn samples() -> Vec<Vec<u8>> {
    let value = |n: u64| if n == 7 { "long".repeat(10).into() } else { name(n) };
    vec![
        sample(|hash: &mut Hash, n| hash.put(&name(n), value(n)).map(drop)),
        sample(|hash: &mut Hash, n| {
            hash.put(&name(n), value(n))?;
            hash.set_expiry(&name(n), Some(n + 1)).map(drop)
        }),
        sample(|set: &mut Set, n| set.put(&name(n), Bytes::new()).map(drop)),
        sample(|list: &mut List, n| list.push(End::Last, value(n))),
        sample(|set: &mut SortedSet, n| set.put(&name(n), n as f64).map(drop)),
        sample(|stream: &mut Stream, n| stream.append(Id { ms: n + 1, sequence: 0 }, &[name(1), value(n)])),
    ]
}

fn sample<C: Collection<'static>>(fill: impl Fn(&mut C, u64) -> Result<(), CollectionError>) -> Vec<u8> {
    let new = C::open(None, Box::new(MemoryPages::default()));
    let filled = new.and_then(|mut collection| {
        (0..ENTRIES).try_for_each(|n| fill(&mut collection, n))?;
        collection.finish()
    });
    let changes = filled.expect("a new collection needs no pages");
    let pieces = changes.head.into_iter().chain(changes.pages.into_values().map(Option::unwrap_or_default));
    let mut sample = Vec::new();
    for piece in pieces {
        let length = u16::try_from(piece.len()).expect("pages are small");
        sample.extend_from_slice(&length.to_be_bytes());
        sample.extend_from_slice(&piece);
    }
    sample
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn samples_have_a_valid_head_and_pages() {
        for sample in samples() {
            let head = Bytes::copy_from_slice(&sample[2..2 + usize::from((&sample[..]).get_u16())]);
            assert!(Kind::from_head(&head).is_some() && sample.len() > head.len() + 100, "it has pages");
        }
    }
}
