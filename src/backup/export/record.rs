//! The lines of an export, and their JSON form. Parsing checks everything that one line can show.

use bytes::Bytes;
use nodenomad_client::schema::Schema;
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::collection::Kind;
use nodenomad_model::data::collection::stream::Id;
use nodenomad_model::data::key::{Database, Key, KeyError, KeyRange};
use nodenomad_model::metadata::class::PrefixClass;
use nodenomad_model::shard::fence::prefix_range;
use nodenomad_model::wire::ClassRecord;
use nodenomad_sql::views::ViewQuery;

use super::json::{Members, Object, Parsed};
use crate::catalog::Definition;
use crate::manifest::StoredView;

pub const FORMAT_VERSION: u64 = 1;
/// The first member of the header.
pub const VERSION_FIELD: &str = "nomad_export";
const KINDS: [Kind; 5] = [Kind::Hash, Kind::Set, Kind::List, Kind::SortedSet, Kind::Stream];

/// One line.
#[derive(Clone, Debug, PartialEq)]
pub enum Record {
    Header { at: Timestamp, prefix: Bytes },
    Definition(Definition),
    MergeFunction { name: String, source: String },
    RedisFunctions(Bytes),
    Key(KeyRecord),
    End { lines: u64, keys: u64, sha256: String },
}

/// A plain key, or a part of a collection.
#[derive(Clone, Debug, PartialEq)]
pub struct KeyRecord {
    pub key: Key,
    pub expires_at_ms: Option<u64>,
    pub content: Content,
}

#[derive(Clone, Debug, PartialEq)]
pub enum Content {
    Value(Bytes),
    /// With `more`, the next line continues the collection.
    Elements {
        kind: Kind,
        elements: Vec<Element>,
        more: bool,
    },
}

/// An element of a hash, a set, a list or a sorted set, or one of the five parts of a stream.
#[derive(Clone, Debug, PartialEq)]
pub enum Element {
    /// A name, a value, and an expiry time in milliseconds since the Unix epoch.
    Field(Bytes, Bytes, Option<u64>),
    Member(Bytes),
    Item(Bytes),
    Scored(Bytes, f64),
    Entry {
        id: Id,
        fields: Vec<[Bytes; 2]>,
    },
    Counters {
        last: Id,
        last_deleted: Id,
        added: u64,
    },
    Group {
        group: Bytes,
        last_delivered: Id,
        entries_read: Option<u64>,
    },
    Consumer {
        group: Bytes,
        consumer: Bytes,
        seen_ms: u64,
        active_ms: Option<u64>,
    },
    Pending {
        group: Bytes,
        consumer: Bytes,
        id: Id,
        delivered_ms: u64,
        deliveries: u64,
    },
}

/// Whether a line begins like the header of an export, of any format version.
pub fn is_header(line: &[u8]) -> bool {
    let members = line.trim_ascii_start().strip_prefix(b"{").map(<[u8]>::trim_ascii_start);
    members.is_some_and(|members| members.starts_with(format!("\"{VERSION_FIELD}\"").as_bytes()))
}

/// Returns the keys of an export: those with a prefix in database 0, or all databases if the prefix is empty.
pub fn exported_range(prefix: &[u8]) -> Result<KeyRange, KeyError> {
    let range = KeyRange::with_prefix(prefix)?.without_hidden();
    if range.start.is_system() { Err(KeyError::Keyspace) } else { Ok(range) }
}

impl Record {
    pub fn to_json(&self) -> String {
        let definition = |kind: &str| Object::default().with("definition", kind);
        let object = match self {
            Record::Header { at, prefix } => Object::default()
                .with(VERSION_FIELD, FORMAT_VERSION)
                .with("ts_text", at.to_string())
                .with_bytes("prefix", prefix),
            Record::Definition(Definition::Class(class)) => {
                let ClassRecord { prefix, class, options } = class.to_record();
                definition("class")
                    .with_bytes("prefix", &prefix)
                    .with("class", class)
                    .with("options", options)
            }
            Record::Definition(Definition::Schema { name, prefix, text }) => definition("schema")
                .with("name", name.as_str())
                .with("prefix", prefix.as_str())
                .with("text", text.as_str()),
            Record::Definition(Definition::View(view)) => definition("view")
                .with("name", view.name.as_str())
                .with("query", view.query.as_str())
                .with("source", view.source.as_str())
                .with("target", view.target.as_str()),
            Record::MergeFunction { name, source } => {
                definition("merge_function").with("name", name.as_str()).with("source", source.as_str())
            }
            Record::RedisFunctions(libraries) => {
                definition("redis_functions").with_bytes("libraries", libraries)
            }
            Record::Key(record) => record.to_object(),
            Record::End { lines, keys, sha256 } => Object::default()
                .with("end", true)
                .with("lines", *lines)
                .with("keys", *keys)
                .with("sha256", sha256.as_str()),
        };
        object.finish()
    }

    pub fn parse(members: &mut Members) -> Parsed<Record> {
        if members.has("key") {
            KeyRecord::parse(members).map(Record::Key)
        } else if members.optional::<u64>(VERSION_FIELD)?.is_some() {
            let at = members.required::<String>("ts_text")?.parse::<u64>();
            let at = Timestamp(at.map_err(|_| "`ts_text` is not a timestamp")?);
            Ok(Record::Header { at, prefix: members.bytes("prefix")? })
        } else if members.optional::<bool>("end")? == Some(true) {
            Ok(Record::End {
                lines: members.required("lines")?,
                keys: members.required("keys")?,
                sha256: members.required("sha256")?,
            })
        } else {
            parse_definition(members)
        }
    }
}

fn parse_definition(members: &mut Members) -> Parsed<Record> {
    let kind = members.optional::<String>("definition")?.ok_or("it has neither `key` nor `definition`")?;
    Ok(match kind.as_str() {
        "class" => {
            let record = ClassRecord {
                prefix: members.bytes("prefix")?,
                class: members.required("class")?,
                options: members.required("options")?,
            };
            let class = PrefixClass::from_record(&record).map_err(|error| error.to_string())?;
            Record::Definition(Definition::Class(class))
        }
        "schema" => {
            let name: String = members.required("name")?;
            let prefix: String = members.required("prefix")?;
            let text: String = members.required("text")?;
            let schema = Schema::parse(&text).map_err(|error| error.to_string())?;
            prefix_range(prefix.as_bytes()).map_err(|error| error.to_string())?;
            if schema.name != name || schema.prefix != prefix {
                return Err("`name` and `prefix` differ from those in `text`".to_owned());
            }
            Record::Definition(Definition::Schema { name, prefix, text })
        }
        "view" => {
            let view = StoredView {
                name: members.required("name")?,
                query: members.required("query")?,
                source: members.required("source")?,
                target: members.required("target")?,
            };
            ViewQuery::parse(&view.query).map_err(|error| error.to_string())?;
            prefix_range(view.target.as_bytes()).map_err(|error| error.to_string())?;
            Record::Definition(Definition::View(view))
        }
        "merge_function" => {
            Record::MergeFunction { name: members.required("name")?, source: members.required("source")? }
        }
        "redis_functions" => Record::RedisFunctions(members.bytes("libraries")?),
        other => return Err(format!("unknown definition `{other:.40}`")),
    })
}

impl KeyRecord {
    /// Whether the next line continues this key.
    pub fn has_more(&self) -> bool {
        matches!(self.content, Content::Elements { more: true, .. })
    }

    pub(super) fn field_expiries(&self) -> impl Iterator<Item = u64> {
        let elements =
            if let Content::Elements { elements, .. } = &self.content { &elements[..] } else { &[] };
        elements
            .iter()
            .filter_map(|element| if let Element::Field(_, _, at_ms) = element { *at_ms } else { None })
    }

    fn to_object(&self) -> Object {
        let database = self.key.database().map(Database::number).filter(|number| *number != 0);
        let object = Object::default().with_bytes("key", self.key.name()).with("database", database);
        let object = match &self.content {
            Content::Value(value) => object.with_bytes("value", value),
            Content::Elements { kind, elements, more } => object
                .with("type", kind.name())
                .with_objects("elements", elements.iter().map(Element::to_object))
                .with("more", more.then_some(true)),
        };
        object.with("expires_at_ms", self.expires_at_ms)
    }

    fn parse(members: &mut Members) -> Parsed<KeyRecord> {
        let database = Database::new(members.optional::<u8>("database")?.unwrap_or(0));
        let database = database.ok_or("`database` is too large")?;
        let key = database.key(&members.bytes("key")?).map_err(|error| error.to_string())?;
        let content = match members.optional::<String>("type")? {
            None => Content::Value(members.bytes("value")?),
            Some(name) => {
                let kind = KINDS.into_iter().find(|kind| kind.name() == name).ok_or("`type` is unknown")?;
                let elements = members.objects("elements", |element| Element::parse(kind, element))?;
                if elements.is_empty() {
                    return Err("`elements` is empty".to_owned());
                }
                Content::Elements { kind, elements, more: members.optional::<bool>("more")? == Some(true) }
            }
        };
        Ok(KeyRecord { key, expires_at_ms: members.optional("expires_at_ms")?, content })
    }
}

impl Element {
    /// The size of the element's strings.
    pub fn bytes(&self) -> usize {
        match self {
            Element::Field(name, value, _) => name.len() + value.len(),
            Element::Member(bytes) | Element::Item(bytes) | Element::Scored(bytes, _) => bytes.len(),
            Element::Entry { fields, .. } => fields.iter().flatten().map(Bytes::len).sum(),
            Element::Counters { .. } => 0,
            Element::Group { group, .. } => group.len(),
            Element::Consumer { group, consumer, .. } | Element::Pending { group, consumer, .. } => {
                group.len() + consumer.len()
            }
        }
    }

    fn to_object(&self) -> Object {
        let object = Object::default();
        match self {
            Element::Field(name, value, at_ms) => field_object(name, value).with("expires_at_ms", *at_ms),
            Element::Member(member) => object.with_bytes("member", member),
            Element::Item(value) => object.with_bytes("value", value),
            // As text, because JSON has no infinity and many parsers round.
            Element::Scored(member, score) => {
                object.with_bytes("member", member).with("score", format!("{score:?}"))
            }
            Element::Entry { id, fields } => object
                .with("id", id.to_string())
                .with_objects("fields", fields.iter().map(|[name, value]| field_object(name, value))),
            Element::Counters { last, last_deleted, added } => object
                .with("last_id", last.to_string())
                .with("max_deleted_id", last_deleted.to_string())
                .with("entries_added", *added),
            Element::Group { group, last_delivered, entries_read } => object
                .with_bytes("group", group)
                .with("last_delivered_id", last_delivered.to_string())
                .with("entries_read", *entries_read),
            Element::Consumer { group, consumer, seen_ms, active_ms } => object
                .with_bytes("group", group)
                .with_bytes("consumer", consumer)
                .with("seen_at_ms", *seen_ms)
                .with("active_at_ms", *active_ms),
            Element::Pending { group, consumer, id, delivered_ms, deliveries } => object
                .with_bytes("group", group)
                .with_bytes("consumer", consumer)
                .with("pending_id", id.to_string())
                .with("delivered_at_ms", *delivered_ms)
                .with("deliveries", *deliveries),
        }
    }

    fn parse(kind: Kind, members: &mut Members) -> Parsed<Element> {
        Ok(match kind {
            Kind::Hash => Element::Field(
                members.bytes("field")?,
                members.bytes("value")?,
                members.optional("expires_at_ms")?,
            ),
            Kind::Set => Element::Member(members.bytes("member")?),
            Kind::List => Element::Item(members.bytes("value")?),
            Kind::SortedSet => {
                let score = members.required::<String>("score")?.parse::<f64>().ok();
                let score = score.filter(|score| !score.is_nan()).ok_or("`score` is not a number")?;
                Element::Scored(members.bytes("member")?, score)
            }
            Kind::Stream if members.has("id") => Element::Entry {
                id: parse_id(members, "id")?,
                fields: members.objects("fields", |it| Ok([it.bytes("field")?, it.bytes("value")?]))?,
            },
            Kind::Stream if members.has("last_id") => Element::Counters {
                last: parse_id(members, "last_id")?,
                last_deleted: parse_id(members, "max_deleted_id")?,
                added: members.required("entries_added")?,
            },
            Kind::Stream if members.has("pending_id") => Element::Pending {
                group: members.bytes("group")?,
                consumer: members.bytes("consumer")?,
                id: parse_id(members, "pending_id")?,
                delivered_ms: members.required("delivered_at_ms")?,
                deliveries: members.required("deliveries")?,
            },
            Kind::Stream if members.has("consumer") => Element::Consumer {
                group: members.bytes("group")?,
                consumer: members.bytes("consumer")?,
                seen_ms: members.required("seen_at_ms")?,
                active_ms: members.optional("active_at_ms")?,
            },
            Kind::Stream => Element::Group {
                group: members.bytes("group")?,
                last_delivered: parse_id(members, "last_delivered_id")?,
                entries_read: members.optional("entries_read")?,
            },
        })
    }
}

fn field_object(name: &[u8], value: &[u8]) -> Object {
    Object::default().with_bytes("field", name).with_bytes("value", value)
}

fn parse_id(members: &mut Members, name: &str) -> Parsed<Id> {
    let text: String = members.required(name)?;
    let id = text
        .split_once('-')
        .and_then(|(ms, sequence)| Some(Id { ms: ms.parse().ok()?, sequence: sequence.parse().ok()? }));
    id.ok_or_else(|| format!("`{name}` is not a stream ID"))
}
