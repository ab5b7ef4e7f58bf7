//! The key layout of a graph: adjacency lists that are stored next to their vertex, one row per edge and end.
//!
//! All keys start with the graph's prefix. Each name is followed by the bytes `00 01`, and a rank has 8 bytes.
//!
//! | key | value |
//! |---|---|
//! | `C` | a fixed text; the graph has been dropped, but some of its rows remain |
//! | `D` id | empty; the vertex is deleted, but some of its edges remain |
//! | `V` id | the label and the properties of a vertex, as one JSON object |
//! | `V` id `i` type other rank | the properties of an incoming edge |
//! | `V` id `o` type other rank | the properties of an outgoing edge |
//! | `V` id `p` type position other rank | the same as `i`, sorted by the ordering property; only for ordered types |
//! | `V` id `q` type position other rank | the same as `o`, sorted by the ordering property; only for ordered types |
//! | `V` id `x` | empty; exists together with the `D` row |
//!
//! Readers get the `C` and `D` rows with one range read. Writers check the `x` row instead, because it is
//! nearly always in the shard of its vertex. No row is shared by the edges of a vertex, so writers of different edges
//! never conflict. `Layout::edge_keys` is the only source of an edge's keys, for both writes and deletes.

use std::collections::BTreeMap;

use bytes::Bytes;
use nodenomad_model::data::key::{Key, KeyRange, SYSTEM_PREFIX};
use nodenomad_query::json::{OBJECT_WEIGHT, VALUES_MAX};
use serde_json::Value as Json;

use crate::element::{
    EDGE_MAX_BYTES, Edge, EdgeId, Element, GraphOptions, Properties, VERTEX_MAX_BYTES, Vertex, parse_json,
    validate_id, validate_name, validate_properties,
};
use crate::error::GraphError;

/// The maximum length of a graph's prefix, in bytes.
pub const PREFIX_MAX_BYTES: usize = 512;
/// The maximum length of a string by which edges are ordered, in bytes.
pub const POSITION_MAX_BYTES: usize = 255;

const END: [u8; 2] = [0, 1];
const DROPPED: u8 = b'C';
const DELETION: u8 = b'D';
const VERTEX: u8 = b'V';
const TOMBSTONE: u8 = b'x';

const NO_POSITION: u8 = 0;
const NUMBER: u8 = 1;
const TEXT: u8 = 2;
/// A number's position has its value as a float, and the integer remainder that the float cannot represent.
const NUMBER_BYTES: usize = 10;

/// One of the adjacency lists of a vertex.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u8)]
pub(crate) enum List {
    In = b'i',
    Out = b'o',
    OrderedIn = b'p',
    OrderedOut = b'q',
}

/// The meaning of a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum RowKey<'k> {
    Dropped,
    Deletion(&'k str),
    Vertex(&'k str),
    Tombstone(&'k str),
    Edge(EdgeKey<'k>),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct EdgeKey<'k> {
    /// The vertex in whose list the row is.
    pub owner: &'k str,
    pub list: List,
    pub edge_type: &'k str,
    pub other: &'k str,
    pub rank: u64,
}

/// Builds and parses the keys of one graph. Callers validate names first, which keeps every key within the size limit.
#[derive(Clone, Debug)]
pub(crate) struct Layout {
    prefix: String,
}

impl List {
    pub fn is_outgoing(self) -> bool {
        matches!(self, List::Out | List::OrderedOut)
    }

    pub fn is_ordered(self) -> bool {
        matches!(self, List::OrderedIn | List::OrderedOut)
    }
}

impl EdgeKey<'_> {
    pub fn id(&self) -> EdgeId {
        let (from, to) =
            if self.list.is_outgoing() { (self.owner, self.other) } else { (self.other, self.owner) };
        EdgeId { rank: self.rank, ..EdgeId::new(from, self.edge_type, to) }
    }
}

impl Layout {
    pub fn new(prefix: &str) -> Result<Layout, GraphError> {
        let reason = if !prefix.ends_with('/') || prefix == "/" {
            "the prefix of a graph must have a name and end with `/`, as in /social/".to_owned()
        } else if prefix.len() > PREFIX_MAX_BYTES {
            format!("the prefix of a graph has at most {PREFIX_MAX_BYTES} bytes")
        } else if prefix.as_bytes().starts_with(SYSTEM_PREFIX) {
            "keys that start with `_/` hold cluster metadata".to_owned()
        } else {
            return Ok(Layout { prefix: prefix.to_owned() });
        };
        Err(GraphError::Invalid(reason))
    }

    pub fn prefix(&self) -> &str {
        &self.prefix
    }

    pub fn all(&self) -> KeyRange {
        starting_with(&[self.prefix.as_bytes()])
    }

    pub fn dropped(&self) -> Key {
        key(&[self.prefix.as_bytes(), &[DROPPED]])
    }

    /// The `C` and `D` rows.
    pub fn header(&self) -> KeyRange {
        KeyRange::new(self.dropped(), Some(key(&[self.prefix.as_bytes(), &[DELETION + 1]])))
    }

    pub fn deletion(&self, id: &str) -> Key {
        key(&[self.prefix.as_bytes(), &[DELETION], id.as_bytes(), &END])
    }

    /// The vertices whose IDs start with `id_prefix`, with their adjacency lists.
    pub fn vertices(&self, id_prefix: &str) -> KeyRange {
        starting_with(&[self.prefix.as_bytes(), &[VERTEX], id_prefix.as_bytes()])
    }

    pub fn vertex(&self, id: &str) -> Key {
        key(&[self.prefix.as_bytes(), &[VERTEX], id.as_bytes(), &END])
    }

    pub fn tombstone(&self, id: &str) -> Key {
        key(&[self.vertex(id).name(), &[TOMBSTONE]])
    }

    /// All adjacency lists of a vertex.
    pub fn lists(&self, id: &str) -> KeyRange {
        KeyRange::new(self.vertex(id).successor(), Some(self.tombstone(id)))
    }

    /// The part of an adjacency list that starts with `names`: a type, and in an unordered list the other end.
    pub fn list(&self, id: &str, list: List, names: &[&str]) -> KeyRange {
        let tag = [list as u8];
        let mut parts = vec![self.prefix.as_bytes(), &[VERTEX], id.as_bytes(), &END, &tag];
        parts.extend(names.iter().flat_map(|name| [name.as_bytes(), &END]));
        starting_with(&parts)
    }

    /// The key of an edge in the outgoing list of its start.
    pub fn edge(&self, id: &EdgeId) -> Key {
        self.edge_key(id, List::Out, &[])
    }

    /// All keys of an edge: two, or four if its type is ordered.
    pub fn edge_keys(&self, edge: &Edge, options: &GraphOptions) -> Result<Vec<Key>, GraphError> {
        let mut keys = vec![self.edge(&edge.id), self.edge_key(&edge.id, List::In, &[])];
        if let Some(property) = options.order.get(&edge.id.edge_type) {
            let position = encode_position(edge.properties.get(property)).ok_or_else(|| {
                GraphError::Invalid(format!(
                    "`{}` edges are ordered by `{property}`, which must be a number, or a string of at most \
                     {POSITION_MAX_BYTES} bytes",
                    edge.id.edge_type
                ))
            })?;
            keys.extend(
                [List::OrderedOut, List::OrderedIn].map(|list| self.edge_key(&edge.id, list, &position)),
            );
        }
        Ok(keys)
    }

    fn edge_key(&self, id: &EdgeId, list: List, position: &[u8]) -> Key {
        let (owner, other) = if list.is_outgoing() { (&id.from, &id.to) } else { (&id.to, &id.from) };
        let (prefix, edge_type, rank) =
            (self.prefix.as_bytes(), id.edge_type.as_bytes(), id.rank.to_be_bytes());
        let (owner, other) = (owner.as_bytes(), other.as_bytes());
        key(&[prefix, &[VERTEX], owner, &END, &[list as u8], edge_type, &END, position, other, &END, &rank])
    }

    /// Decodes a vertex or any row of an edge. Returns `None` for every other row, and for an invalid value.
    pub fn decode(&self, name: &[u8], value: &[u8], expires_at_ms: Option<u64>) -> Option<Element> {
        match self.parse(name)? {
            RowKey::Vertex(id) => decode_vertex(id, parse_json(value)?).map(Element::Vertex),
            RowKey::Edge(key) => decode_edge(key.id(), parse_json(value)?, expires_at_ms).map(Element::Edge),
            _ => None,
        }
    }

    /// Returns `None` for a key that is not part of the layout.
    pub fn parse<'k>(&self, name: &'k [u8]) -> Option<RowKey<'k>> {
        let (&table, mut rest) = name.strip_prefix(self.prefix.as_bytes())?.split_first()?;
        if table == DROPPED && rest.is_empty() {
            return Some(RowKey::Dropped);
        }
        let owner = take_name(&mut rest).filter(|id| validate_id(id).is_ok())?;
        let (tag, mut rest) = match (table, rest) {
            (DELETION, []) => return Some(RowKey::Deletion(owner)),
            (VERTEX, []) => return Some(RowKey::Vertex(owner)),
            (VERTEX, [TOMBSTONE]) => return Some(RowKey::Tombstone(owner)),
            (VERTEX, [tag, rest @ ..]) => (*tag, rest),
            _ => return None,
        };
        let lists = [List::In, List::Out, List::OrderedIn, List::OrderedOut];
        let list = lists.into_iter().find(|list| *list as u8 == tag)?;
        let edge_type = take_name(&mut rest).filter(|name| validate_name("", name).is_ok())?;
        if list.is_ordered() {
            skip_position(&mut rest)?;
        }
        let other = take_name(&mut rest).filter(|id| validate_id(id).is_ok())?;
        let rank = u64::from_be_bytes(rest.try_into().ok()?);
        Some(RowKey::Edge(EdgeKey { owner, list, edge_type, other, rank }))
    }
}

/// The key of a row that was read from the graph.
pub(crate) fn key_of(name: &[u8]) -> Key {
    Key::FIRST_USER.sibling(name)
}

fn key(parts: &[&[u8]]) -> Key {
    let mut stored = Vec::with_capacity(1 + parts.iter().map(|part| part.len()).sum::<usize>());
    stored.extend_from_slice(Key::FIRST_USER.as_bytes());
    parts.iter().for_each(|part| stored.extend_from_slice(part));
    Key::from_internal(stored.into()).expect("validated names fit in a key")
}

fn starting_with(parts: &[&[u8]]) -> KeyRange {
    KeyRange::with_prefix(&parts.concat()).expect("validated names fit in a key")
}

fn take_name<'k>(rest: &mut &'k [u8]) -> Option<&'k str> {
    let (name, after) = rest.split_at(rest.iter().position(|byte| *byte == 0)?);
    *rest = after.strip_prefix(&END)?;
    std::str::from_utf8(name).ok()
}

/// Encodes a value so that its bytes sort as the value does: a missing value, then numbers, then strings.
fn encode_position(value: Option<&Json>) -> Option<Vec<u8>> {
    match value {
        None | Some(Json::Null) => Some(vec![NO_POSITION]),
        Some(Json::Number(number)) => {
            // Adding zero turns -0 into 0.
            let float = number.as_f64()? + 0.0;
            let bits = if float < 0.0 { !float.to_bits() } else { float.to_bits() | (1 << 63) };
            let remainder = number.as_i128().map_or(0, |integer| integer - float as i128);
            Some([&[NUMBER][..], &bits.to_be_bytes(), &((remainder + 0x8000) as u16).to_be_bytes()].concat())
        }
        Some(Json::String(text)) if text.len() <= POSITION_MAX_BYTES && !text.contains('\0') => {
            Some([&[TEXT], text.as_bytes(), &END].concat())
        }
        Some(_) => None,
    }
}

fn skip_position(rest: &mut &[u8]) -> Option<()> {
    match *rest.split_off_first()? {
        NO_POSITION => Some(()),
        NUMBER => rest.split_off(..NUMBER_BYTES).map(drop),
        TEXT => take_name(rest).map(drop),
        _ => None,
    }
}

/// Validates a vertex and returns its stored value. A property that is null is not stored.
pub(crate) fn encode_vertex(vertex: &Vertex) -> Result<Bytes, GraphError> {
    validate_id(&vertex.id)?;
    vertex.label.iter().try_for_each(|label| validate_name("a label", label))?;
    if let Some(name) = ["id", "label"].into_iter().find(|name| vertex.properties.contains_key(*name)) {
        return Err(GraphError::Invalid(format!("a vertex cannot have a property named `{name}`")));
    }
    let label = vertex.label.as_deref().map(Json::from);
    encode_object("a vertex", &vertex.properties, label.as_ref(), VERTEX_MAX_BYTES)
}

/// Validates an edge and returns its stored value. A property that is null is not stored.
pub(crate) fn encode_edge(edge: &Edge) -> Result<Bytes, GraphError> {
    edge.id.validate()?;
    encode_object("an edge", &edge.properties, None, EDGE_MAX_BYTES)
}

fn encode_object(
    what: &str,
    properties: &Properties,
    label: Option<&Json>,
    max: usize,
) -> Result<Bytes, GraphError> {
    validate_properties(properties)?;
    let present =
        properties.iter().filter(|(_, value)| !value.is_null()).map(|(name, value)| (&**name, value));
    let object: BTreeMap<&str, &Json> = present.chain(label.map(|label| ("label", label))).collect();
    let value = serde_json::to_vec(&object).expect("JSON values are serializable");
    match value.len() {
        bytes if bytes > max => Err(GraphError::Invalid(format!(
            "the properties of {what} have {bytes} bytes; the maximum is {max}"
        ))),
        // What cannot be parsed could never be read again.
        bytes if bytes > VALUES_MAX / OBJECT_WEIGHT && parse_json(&value).is_none() => {
            Err(GraphError::Invalid(format!("the properties of {what} contain too many objects")))
        }
        _ => Ok(value.into()),
    }
}

/// Returns `None` if the value is not a stored vertex.
pub(crate) fn decode_vertex(id: &str, value: Json) -> Option<Vertex> {
    let Json::Object(mut properties) = value else { return None };
    let label = match properties.remove("label") {
        None => None,
        Some(Json::String(label)) => Some(label),
        Some(_) => return None,
    };
    Some(Vertex { id: id.to_owned(), label, properties })
}

/// Returns `None` if the value is not a stored edge.
pub(crate) fn decode_edge(id: EdgeId, value: Json, expires_at_ms: Option<u64>) -> Option<Edge> {
    let Json::Object(properties) = value else { return None };
    Some(Edge { id, properties, expires_at_ms })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_json::json;

    use super::*;
    use crate::element::{ID_MAX_BYTES, NAME_MAX_BYTES};

    fn ordered() -> GraphOptions {
        GraphOptions::default().order_by("knows", "since")
    }

    #[test]
    fn stored_keys_do_not_change() {
        let edge = Edge::new("a", "knows", "b").with("since", "x");
        let keys = Layout::new("/g/").unwrap().edge_keys(&edge, &ordered()).unwrap();
        let expected: [&[u8]; 4] = [
            b"/g/Va\0\x01oknows\0\x01b\0\x01\0\0\0\0\0\0\0\0",
            b"/g/Vb\0\x01iknows\0\x01a\0\x01\0\0\0\0\0\0\0\0",
            b"/g/Va\0\x01qknows\0\x01\x02x\0\x01b\0\x01\0\0\0\0\0\0\0\0",
            b"/g/Vb\0\x01pknows\0\x01\x02x\0\x01a\0\x01\0\0\0\0\0\0\0\0",
        ];
        assert_eq!(keys.iter().map(Key::name).collect::<Vec<_>>(), expected);
        assert_eq!(encode_position(Some(&json!(1))).unwrap(), b"\x01\xbf\xf0\0\0\0\0\0\0\x80\0");
    }

    #[test]
    fn the_longest_names_fit_in_a_key() {
        let layout = Layout::new(&"/".repeat(PREFIX_MAX_BYTES)).unwrap();
        let (id, name) = ("i".repeat(ID_MAX_BYTES), "t".repeat(NAME_MAX_BYTES));
        let edge = Edge::new(&id, &name, &id).with("at", "p".repeat(POSITION_MAX_BYTES));
        assert_eq!(layout.edge_keys(&edge, &GraphOptions::default().order_by(&name, "at")).unwrap().len(), 4);
    }

    #[test]
    fn oversized_elements_are_rejected() {
        let deep = (0..40).fold(json!(1), |value, _| json!([value]));
        let vertex = || Vertex::new("a");
        for invalid in [
            Vertex::new(""),
            Vertex::new("a\0"),
            Vertex::new("i".repeat(ID_MAX_BYTES + 1)),
            vertex().labeled("l".repeat(NAME_MAX_BYTES + 1)),
            vertex().with("label", 1),
            vertex().with("deep", deep),
            vertex().with("large", u64::MAX),
            vertex().with("long", "x".repeat(VERTEX_MAX_BYTES)),
            vertex().with("objects", Json::Array(vec![Json::Object(Default::default()); 110_000])),
        ] {
            assert!(encode_vertex(&invalid).is_err());
        }
        assert!(encode_edge(&Edge::new("a", "t", "b").with("long", "x".repeat(EDGE_MAX_BYTES))).is_err());
    }

    #[test]
    fn positions_sort_integers_and_fractions_together() {
        let ascending = json!([
            null,
            -1e300,
            i64::MIN,
            i64::MIN + 1,
            -2,
            -1.5,
            0,
            0.5,
            1,
            9007199254740992_i64,
            9007199254740993_i64,
            i64::MAX - 1,
            i64::MAX,
            u64::MAX,
            1e300,
            "",
            "a",
            "ab",
            "b"
        ]);
        let positions: Vec<_> =
            ascending.as_array().unwrap().iter().map(|v| encode_position(Some(v))).collect();
        assert!(positions.is_sorted_by(|a, b| a.is_some() && a < b));
        assert_eq!(encode_position(Some(&json!(-0.0))), encode_position(Some(&json!(0))));
        assert_eq!(encode_position(Some(&json!(true))), None);
    }

    proptest! {
        #[test]
        fn edge_keys_round_trip_and_stay_in_their_lists(
            from in "[^\\x00]{1,4}", to in "[^\\x00]{1,4}", rank: u64, since: i64,
        ) {
            let layout = Layout::new("/g/").unwrap();
            let mut edge = Edge::new(from, "knows", to).with("since", since);
            edge.id.rank = rank;
            for key in layout.edge_keys(&edge, &ordered()).unwrap() {
                let Some(RowKey::Edge(parsed)) = layout.parse(key.name()) else { panic!("{key:?}") };
                prop_assert_eq!(parsed.id(), edge.id.clone());
                prop_assert!(layout.lists(parsed.owner).contains(&key));
                prop_assert!(layout.list(parsed.owner, parsed.list, &["knows"]).contains(&key));
                prop_assert!(!layout.list(parsed.owner, parsed.list, &["know"]).contains(&key));
            }
        }
    }
}
