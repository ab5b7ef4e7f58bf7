//! Read-only access to the elements of a collection of any type, in pages of bounded size.
//!
//! The cursor of a list, sorted set or stream is a position. That of a set or hash is the digest of a name, so a scan
//! returns each name that exists throughout exactly once, also while the collection changes. The size limit is applied
//! before any overflow page is requested.

use bytes::Bytes;

use super::dict::Dict;
use super::list::List;
use super::sorted_set::SortedSet;
use super::stream::{Id, Stream};
use super::{Collection, CollectionError, Kind, Pages};

/// One element of a collection.
#[derive(Clone, Debug, PartialEq)]
pub enum Element {
    /// A member of a set.
    Member(Bytes),
    /// A field of a hash, and its value.
    Field(Bytes, Bytes),
    /// The position of an item in a list, and the item.
    Item(u64, Bytes),
    /// The position of a member in a sorted set, the member, and its score.
    Scored(u64, Bytes, f64),
    /// The position of an entry in a stream, its ID, and its alternating fields and values.
    Entry(u64, Id, Vec<Bytes>),
}

/// The elements to read.
#[derive(Clone, Debug)]
pub enum Selection {
    /// The member of a set or the field of a hash with this name. Other types have no such element.
    Named(Bytes),
    /// One page.
    Page(PageBounds),
}

/// Where a page starts and ends. Names with the same digest stay on one page, which can then exceed both limits.
#[derive(Clone, Copy, Debug)]
pub struct PageBounds {
    /// 0, or the `next` of the previous page.
    pub cursor: u64,
    /// The maximum number of elements. At least 1.
    pub count: u64,
    /// The page ends with the element at which it reaches this size.
    pub max_bytes: u64,
}

/// The result of [`read`].
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Elements {
    /// The number of elements in the whole collection.
    pub length: u64,
    /// The elements that were selected.
    pub selected: Vec<Element>,
    /// The cursor of the next page, if an element follows. It is never 0.
    pub next: Option<u64>,
}

/// Reads from the collection with this head. Without a head, the collection is empty.
pub fn read(
    head: Option<&Bytes>,
    pages: Box<dyn Pages + '_>,
    selection: &Selection,
) -> Result<Elements, CollectionError> {
    let Some(stored) = head else { return Ok(Elements::default()) };
    let kind =
        Kind::from_head(stored).ok_or(CollectionError::Damaged("its type is unknown to this release"))?;
    let bounds = match selection {
        Selection::Page(bounds) => *bounds,
        Selection::Named(_) => PageBounds { cursor: u64::MAX, count: 1, max_bytes: 0 },
    };
    let positions = bounds.cursor..bounds.cursor.saturating_add(bounds.count);
    let (length, selected): (u64, Vec<Element>) = match kind {
        Kind::Set => return read_dict(Dict::<false>::open(head, pages)?, selection),
        Kind::Hash => return read_dict(Dict::<true>::open(head, pages)?, selection),
        Kind::List => {
            let mut list = List::open(head, pages)?;
            let items = positions.clone().zip(list.range_within(positions, bounds.max_bytes)?);
            (list.len(), items.map(|(at, item)| Element::Item(at, item)).collect())
        }
        Kind::SortedSet => {
            let mut set = SortedSet::open(head, pages)?;
            let members = positions.clone().zip(set.range_within(positions, bounds.max_bytes)?);
            (set.len(), members.map(|(at, (member, score))| Element::Scored(at, member, score)).collect())
        }
        Kind::Stream => {
            let mut stream = Stream::open(head, pages)?;
            let entries = positions.clone().zip(stream.range_within(positions, bounds.max_bytes)?);
            (stream.len(), entries.map(|(at, (id, fields))| Element::Entry(at, id, fields)).collect())
        }
    };
    let next = Some(bounds.cursor + selected.len() as u64).filter(|next| *next < length);
    Ok(Elements { length, selected, next })
}

fn read_dict<const HAS_VALUES: bool>(
    mut dict: Dict<'_, HAS_VALUES>,
    selection: &Selection,
) -> Result<Elements, CollectionError> {
    let (next, entries) = match selection {
        Selection::Page(bounds) => dict.page(bounds.cursor, bounds.count, bounds.max_bytes)?,
        Selection::Named(name) => {
            let value = dict.get(std::slice::from_ref(name))?.pop().flatten();
            (0, Vec::from_iter(value.map(|value| (name.clone(), value))))
        }
    };
    let element =
        |(name, value)| if HAS_VALUES { Element::Field(name, value) } else { Element::Member(name) };
    let selected = entries.into_iter().map(element).collect();
    Ok(Elements { length: dict.len(), selected, next: (next != 0).then_some(next) })
}
