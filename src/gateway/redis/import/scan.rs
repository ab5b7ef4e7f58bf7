//! Reads a live server with `SCAN` and the paging commands of each type, in pipelines.
//!
//! No command blocks the server for long, and any user who can read the keys can run them. The size of a page adapts to
//! that of the elements. The result is not a snapshot, not even of one large collection.

use bytes::Bytes;
use nodenomad_model::data::collection::Kind;
use nodenomad_model::data::collection::stream::Id;
use nodenomad_resp::number::parse_score;
use tokio::sync::mpsc::Sender;
use tokio::time::Instant;

use super::error::ImportError;
use super::groups::{GroupScan, field, id, number, parse_id, start_after};
use super::piece::{Batch, Found, Scope, Splitter, Unfit};
use super::resp_client::{RespClient, RespClientError, RespValue, encode_command};
use super::server::{Primary, command, is_unknown_command};
use crate::values::dump::element::Element;

/// The number of keys that are read together.
const SCAN_COUNT: &str = "500";
/// The number of elements in the first page of a collection, and (below) in any page.
const FIRST_PAGE_SIZE: usize = 16;
const PAGE_SIZE_MAX: usize = 1024;
/// Pages aim at this size.
const PAGE_BYTES: usize = 128 << 10;
/// How often a key is read again because it was replaced while it was being read.
const RESTARTS_MAX: u32 = 5;

/// The cluster's time, which turns a time to live into an expiry time.
#[derive(Clone, Copy)]
pub struct Clock {
    pub at: Instant,
    pub ms: u64,
}

impl Clock {
    pub fn now_ms(&self) -> u64 {
        self.ms + self.at.elapsed().as_millis() as u64
    }
}

/// The next request for a key.
enum Step {
    Type,
    /// Contains the type of a collection.
    TimeToLive(Option<Kind>),
    Length,
    Get,
    Scan(Kind, Bytes),
    /// Contains a page of a hash, and the cursor of the next one.
    FieldTimes(Vec<Bytes>, Bytes),
    List {
        from: usize,
    },
    Entries {
        after: Option<Id>,
    },
    Counters,
    Groups(GroupScan),
}

/// A key that is being read.
struct KeyScan {
    value: Splitter,
    expires_at_ms: Option<u64>,
    page_size: usize,
    restarts: u32,
    has_field_expiry: bool,
}

pub struct Scanner<'a> {
    pub scope: Scope,
    pub clock: Clock,
    pub output: &'a Sender<Vec<Found>>,
    pub batch: Batch,
}

impl Primary {
    /// Returns the selected databases, and the notes about the others and about the libraries.
    pub async fn survey(&mut self, scope: Scope) -> Result<(Vec<u64>, Vec<Found>), ImportError> {
        let databases = match (self.databases().await?, scope.database) {
            (Some(databases), _) => databases,
            (None, Some(_)) => Default::default(),
            (None, None) => {
                return Err(RespClientError::Refused("INFO does not list the databases".to_owned()).into());
            }
        };
        let mut selected: Vec<u64> = scope.database.iter().map(|it| it.number().into()).collect();
        let mut notes = Vec::new();
        for (database, keys) in databases {
            if !scope.selects(database) {
                notes.push(Found::Unselected { database, keys });
            } else if scope.database.is_none() {
                selected.push(database);
            }
        }
        match self.libraries().await {
            // The copy of one database needs no permission for the libraries.
            Err(ImportError::Functions(_)) if scope.database.is_some() => {}
            libraries => notes.extend(libraries?.into_iter().map(Found::Library)),
        }
        Ok((selected, notes))
    }
}

impl Scanner<'_> {
    pub async fn read(&mut self, primary: &mut Primary) -> Result<(), ImportError> {
        let (selected, notes) = primary.survey(self.scope).await?;
        notes.into_iter().for_each(|found| self.batch.push(found));
        for database in selected {
            self.read_database(&mut primary.connection, database).await?;
        }
        self.send().await
    }

    async fn send(&mut self) -> Result<(), ImportError> {
        self.output.send(self.batch.take()).await.map_err(|_| ImportError::Stopped)
    }

    async fn read_database(&mut self, redis: &mut RespClient, database: u64) -> Result<(), ImportError> {
        redis.request(&command(&["SELECT", &database.to_string()])).await?;
        let probe = redis.request(&command(&["HPEXPIRETIME", "", "FIELDS", "1", ""])).await;
        let has_field_expiry = !matches!(&probe, Err(RespClientError::Refused(it)) if is_unknown_command(it));
        let mut cursor = Bytes::from_static(b"0");
        loop {
            let page = redis.request(&["SCAN".into(), cursor, "COUNT".into(), SCAN_COUNT.into()]).await?;
            let (next, mut names) = page.into_text_and_list()?;
            // `SCAN` may return a key more than once.
            names.sort_unstable();
            names.dedup();
            let start = |name: Bytes| {
                let value = Splitter::new(self.scope, database, name);
                (
                    KeyScan {
                        value,
                        expires_at_ms: None,
                        page_size: FIRST_PAGE_SIZE,
                        restarts: 0,
                        has_field_expiry,
                    },
                    Step::Type,
                )
            };
            let keys = names.into_iter().map(start).collect();
            self.read_keys(redis, keys).await?;
            if next == "0" {
                return Ok(());
            }
            cursor = next;
        }
    }

    async fn read_keys(
        &mut self,
        redis: &mut RespClient,
        mut keys: Vec<(KeyScan, Step)>,
    ) -> Result<(), ImportError> {
        while !keys.is_empty() {
            let mut requests = Vec::new();
            keys.iter().for_each(|(key, step)| encode_command(&mut requests, &key.request(step)));
            // The server replies at once, however late the replies are read.
            let now_ms = self.clock.now_ms();
            redis.send(&requests).await?;
            for (mut key, step) in std::mem::take(&mut keys) {
                let next = match redis.reply().await? {
                    RespValue::Error(error) => Some(key.handle_error(error, &mut self.batch)?),
                    reply => key.handle_reply(step, reply, now_ms, &mut self.batch)?,
                };
                match next.filter(|_| key.value.is_wanted()) {
                    Some(next) => {
                        key.value.flush(&mut self.batch);
                        keys.push((key, next));
                    }
                    None => key.value.finish(key.expires_at_ms, &mut self.batch),
                }
                if self.batch.is_full() {
                    self.send().await?;
                }
            }
        }
        Ok(())
    }
}

impl KeyScan {
    fn request(&self, step: &Step) -> Vec<Bytes> {
        let key = self.value.key.clone();
        let text = |number: usize| Bytes::from(number.to_string());
        match step {
            Step::Type => vec!["TYPE".into(), key],
            Step::TimeToLive(_) => vec!["PTTL".into(), key],
            Step::Length => vec!["STRLEN".into(), key],
            Step::Get => vec!["GET".into(), key],
            Step::Scan(kind, cursor) => {
                let name = match kind {
                    Kind::Hash => "HSCAN",
                    Kind::Set => "SSCAN",
                    _ => "ZSCAN",
                };
                vec![name.into(), key, cursor.clone(), "COUNT".into(), text(self.page_size)]
            }
            Step::FieldTimes(page, _) => {
                let start = ["HPEXPIRETIME".into(), key, "FIELDS".into(), text(page.len() / 2)];
                start.into_iter().chain(page.iter().step_by(2).cloned()).collect()
            }
            Step::List { from } => vec!["LRANGE".into(), key, text(*from), text(from + self.page_size - 1)],
            Step::Entries { after } => {
                vec![
                    "XRANGE".into(),
                    key,
                    start_after(*after),
                    "+".into(),
                    "COUNT".into(),
                    text(self.page_size),
                ]
            }
            Step::Counters => vec!["XINFO".into(), "STREAM".into(), key],
            Step::Groups(groups) => groups.request(key),
        }
    }

    /// Starts again if the key or one of its groups has been deleted or replaced.
    fn handle_error(&mut self, error: String, batch: &mut Batch) -> Result<Step, ImportError> {
        let has_changed = ["WRONGTYPE", "NOGROUP", "ERR no such key"].iter().any(|it| error.starts_with(it));
        self.restarts += 1;
        if !has_changed || self.restarts > RESTARTS_MAX {
            let why = RespClientError::Refused(error).to_string();
            return Err(ImportError::Key { key: self.value.key.clone(), why });
        }
        self.value.restart(batch);
        Ok(Step::Type)
    }

    /// Returns the next step, or `None` if the key has been read.
    fn handle_reply(
        &mut self,
        step: Step,
        reply: RespValue,
        now_ms: u64,
        batch: &mut Batch,
    ) -> Result<Option<Step>, RespClientError> {
        use RespValue::{Array, Integer, Nil, Text};
        let mut elements = Vec::new();
        let next = match (step, reply) {
            (Step::Type, Text(name)) => self.first_step(&name),
            (Step::TimeToLive(_), Integer(-2)) | (Step::Get, Nil) => None,
            (Step::TimeToLive(kind), Integer(ms)) => {
                self.expires_at_ms = u64::try_from(ms).ok().map(|ms| now_ms + ms);
                Some(match kind {
                    None => Step::Length,
                    Some(Kind::List) => Step::List { from: 0 },
                    Some(Kind::Stream) => Step::Entries { after: None },
                    Some(kind) => Step::Scan(kind, "0".into()),
                })
            }
            (Step::Length, Integer(bytes)) => {
                self.value.check_size(bytes as usize);
                Some(Step::Get)
            }
            (Step::Get, Text(value)) => {
                elements.push(Element::String(value));
                None
            }
            (Step::FieldTimes(page, cursor), Array(times)) if 2 * times.len() == page.len() => {
                // -2 is a field that no longer exists, and -1 one that does not expire.
                let fields =
                    page.as_chunks::<2>().0.iter().zip(&times).filter(|(_, time)| **time != Integer(-2));
                elements.extend(
                    fields.map(|(it, time)| Element::Field(it[0].clone(), it[1].clone(), number(time))),
                );
                (cursor != "0").then_some(Step::Scan(Kind::Hash, cursor))
            }
            (Step::Counters, Array(fields)) => {
                elements.push(counters(&fields).ok_or(RespClientError::InvalidReply)?);
                (field(&fields, "groups").and_then(number) != Some(0))
                    .then(|| Step::Groups(GroupScan::default()))
            }
            (Step::Groups(mut groups), Array(rows)) => {
                elements = groups.handle_reply(&rows, now_ms).ok_or(RespClientError::InvalidReply)?;
                (!groups.is_done()).then_some(Step::Groups(groups))
            }
            (step, page) => self.handle_page(step, page, &mut elements)?,
        };
        elements.into_iter().for_each(|element| self.value.push(element, batch));
        Ok(next)
    }

    fn first_step(&mut self, type_name: &Bytes) -> Option<Step> {
        let kinds = [Kind::Hash, Kind::Set, Kind::List, Kind::SortedSet, Kind::Stream];
        let kind = kinds.into_iter().find(|kind| type_name == kind.name());
        if kind.is_some() || type_name == "string" {
            return Some(Step::TimeToLive(kind));
        }
        if type_name != "none" {
            self.value.refuse(Unfit::Module);
        }
        None
    }

    fn handle_page(
        &mut self,
        step: Step,
        page: RespValue,
        elements: &mut Vec<Element>,
    ) -> Result<Option<Step>, RespClientError> {
        let requested = self.page_size;
        self.page_size =
            (requested * PAGE_BYTES / page.bytes().max(1)).clamp(1, PAGE_SIZE_MAX.min(8 * requested));
        Ok(match (step, page) {
            (Step::Scan(kind, _), page) => {
                let (cursor, strings) = page.into_text_and_list()?;
                if kind == Kind::Hash && self.has_field_expiry && !strings.is_empty() {
                    return Ok(Some(Step::FieldTimes(strings, cursor)));
                }
                *elements = scanned(kind, strings).ok_or(RespClientError::InvalidReply)?;
                (cursor != "0").then_some(Step::Scan(kind, cursor))
            }
            (Step::List { from }, page) => {
                elements.extend(page.into_texts()?.into_iter().map(Element::Item));
                (elements.len() >= requested).then_some(Step::List { from: from + requested })
            }
            (Step::Entries { mut after }, RespValue::Array(entries)) => {
                for entry in entries {
                    let (id, fields) = entry.into_text_and_list()?;
                    let id = parse_id(&id).ok_or(RespClientError::InvalidReply)?;
                    elements.push(Element::Entry(id, fields));
                    after = Some(id);
                }
                Some(if elements.len() < requested { Step::Counters } else { Step::Entries { after } })
            }
            _ => return Err(RespClientError::InvalidReply),
        })
    }
}

/// The elements in a page of `HSCAN`, `SSCAN` or `ZSCAN`.
fn scanned(kind: Kind, strings: Vec<Bytes>) -> Option<Vec<Element>> {
    let pair = |pair: &[Bytes]| match (kind, pair) {
        (Kind::Hash, [name, value]) => Some(Element::Field(name.clone(), value.clone(), None)),
        (_, [member, score]) => Some(Element::Scored(member.clone(), parse_score(score)?)),
        _ => None,
    };
    match kind {
        Kind::Set => Some(strings.into_iter().map(Element::Member).collect()),
        _ => strings.chunks(2).map(pair).collect(),
    }
}

/// Redis 6.2 reports only the last ID.
fn counters(fields: &[RespValue]) -> Option<Element> {
    Some(Element::Counters {
        last: id(field(fields, "last-generated-id")?)?,
        last_deleted: field(fields, "max-deleted-entry-id").and_then(id).unwrap_or_default(),
        added: field(fields, "entries-added").and_then(number).unwrap_or(0),
    })
}
