//! Reads the consumer groups of one stream from a live server: first the groups, then for each group its consumers and
//! its pending entries, one page at a time.

use bytes::Bytes;
use nodenomad_model::data::collection::stream::Id;

use super::resp_client::RespValue;
use crate::values::dump::element::{Element, Pending};

/// The number of pending entries requested at a time.
const PAGE_SIZE: usize = 512;

/// The progress of reading the groups of a stream.
#[derive(Debug, Default)]
pub struct GroupScan {
    /// The groups whose consumers and pending entries have not been read yet. The last one is in progress.
    remaining: Vec<Bytes>,
    request: Request,
}

#[derive(Clone, Copy, Debug, Default)]
enum Request {
    #[default]
    Groups,
    Consumers,
    Pending {
        after: Option<Id>,
    },
}

/// The value of a field in a reply of `XINFO`.
pub fn field<'r>(fields: &'r [RespValue], wanted: &str) -> Option<&'r RespValue> {
    fields.chunks(2).find_map(|field| match field {
        [RespValue::Text(name), value] if name == wanted => Some(value),
        _ => None,
    })
}

fn text(value: &RespValue) -> Option<Bytes> {
    if let RespValue::Text(text) = value { Some(text.clone()) } else { None }
}

pub fn number(value: &RespValue) -> Option<u64> {
    if let RespValue::Integer(number) = value { u64::try_from(*number).ok() } else { None }
}

pub fn id(value: &RespValue) -> Option<Id> {
    parse_id(&text(value)?)
}

pub fn parse_id(text: &[u8]) -> Option<Id> {
    let (ms, sequence) = std::str::from_utf8(text).ok()?.split_once('-')?;
    Some(Id { ms: ms.parse().ok()?, sequence: sequence.parse().ok()? })
}

/// The start of a range of IDs.
pub fn start_after(last: Option<Id>) -> Bytes {
    last.map_or("-".into(), |id| format!("({id}").into())
}

impl GroupScan {
    pub fn request(&self, key: Bytes) -> Vec<Bytes> {
        let group = self.remaining.last().cloned().unwrap_or_default();
        match self.request {
            Request::Groups => vec!["XINFO".into(), "GROUPS".into(), key],
            Request::Consumers => vec!["XINFO".into(), "CONSUMERS".into(), key, group],
            Request::Pending { after } => {
                vec![
                    "XPENDING".into(),
                    key,
                    group,
                    start_after(after),
                    "+".into(),
                    PAGE_SIZE.to_string().into(),
                ]
            }
        }
    }

    /// Returns the elements in a reply, or `None` if the reply is invalid. The server reports idle times.
    pub fn handle_reply(&mut self, items: &[RespValue], now_ms: u64) -> Option<Vec<Element>> {
        let group = self.remaining.last().cloned().unwrap_or_default();
        let since = |idle: &RespValue| number(idle).map(|idle_ms| now_ms.saturating_sub(idle_ms));
        let mut elements = Vec::new();
        for item in items {
            let RespValue::Array(row) = item else { return None };
            elements.push(match self.request {
                Request::Groups => {
                    let name = text(field(row, "name")?)?;
                    self.remaining.push(name.clone());
                    let entries_read = field(row, "entries-read").and_then(number);
                    Element::Group {
                        name,
                        last_delivered: id(field(row, "last-delivered-id")?)?,
                        entries_read,
                    }
                }
                Request::Consumers => {
                    let seen_ms = since(field(row, "idle")?).unwrap_or(now_ms);
                    let active_ms = field(row, "inactive").map_or(Some(seen_ms), since);
                    Element::Consumer {
                        group: group.clone(),
                        name: text(field(row, "name")?)?,
                        seen_ms,
                        active_ms,
                    }
                }
                Request::Pending { .. } => {
                    let [entry, consumer, idle, deliveries] = &row[..] else { return None };
                    Element::Pending(Pending {
                        group: group.clone(),
                        consumer: text(consumer)?,
                        id: id(entry)?,
                        delivered_ms: since(idle).unwrap_or(now_ms),
                        deliveries: number(deliveries)?,
                    })
                }
            });
        }
        self.request = match self.request {
            Request::Groups => Request::Consumers,
            Request::Consumers => Request::Pending { after: None },
            Request::Pending { .. } if items.len() >= PAGE_SIZE => {
                Request::Pending { after: Some(elements.last()?.as_pending()?.id) }
            }
            Request::Pending { .. } => {
                self.remaining.pop();
                Request::Consumers
            }
        };
        Some(elements)
    }

    /// Whether everything has been read. Call this after a reply.
    pub fn is_done(&self) -> bool {
        self.remaining.is_empty()
    }
}
