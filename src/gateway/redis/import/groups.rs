//! Copies the consumer groups of one stream: first the groups, then for each group its consumers and its pending
//! entries, one page at a time.

use bytes::Bytes;

use crate::collections::streams::claim::RESTORE;
use crate::import::resp_client::{RespClientError, RespValue};

/// The number of pending entries requested at a time.
const PAGE_SIZE: usize = 512;

type Args = Vec<Bytes>;

/// The progress of copying the groups of a stream.
#[derive(Clone, Debug, Default)]
pub(super) struct GroupCopy {
    /// The groups whose consumers and pending entries are not copied yet. The last one is in progress.
    remaining: Vec<Bytes>,
    request: Request,
}

#[derive(Clone, Debug, Default)]
enum Request {
    #[default]
    Groups,
    Consumers,
    Pending {
        start: Bytes,
    },
}

/// The text or number of a reply. Returns `None` for any other reply.
fn scalar(value: &RespValue) -> Option<Bytes> {
    match value {
        RespValue::Text(text) => Some(text.clone()),
        RespValue::Integer(number) => Some(number.to_string().into()),
        _ => None,
    }
}

/// The value of a field in a reply of `XINFO`.
pub(super) fn field(fields: &[RespValue], wanted: &str) -> Option<Bytes> {
    fields.chunks(2).find_map(|field| match field {
        [RespValue::Text(name), value] if name == wanted => scalar(value),
        _ => None,
    })
}

/// An option with the value of a field, or nothing if the source does not report the field.
pub(super) fn option(name: &'static str, value: Option<Bytes>) -> impl Iterator<Item = Bytes> {
    value.into_iter().flat_map(move |value| [name.into(), value])
}

impl GroupCopy {
    pub fn request(&self, key: &Bytes) -> Args {
        let (key, group) = (key.clone(), self.remaining.last().cloned().unwrap_or_default());
        match &self.request {
            Request::Groups => vec!["XINFO".into(), "GROUPS".into(), key],
            Request::Consumers => vec!["XINFO".into(), "CONSUMERS".into(), key, group],
            Request::Pending { start } => {
                vec!["XPENDING".into(), key, group, start.clone(), "+".into(), PAGE_SIZE.to_string().into()]
            }
        }
    }

    /// Returns the commands that apply a reply from the source.
    pub fn handle_reply(&mut self, key: &Bytes, items: &[RespValue]) -> Result<Vec<Args>, RespClientError> {
        let rows =
            items.iter().map(|item| if let RespValue::Array(row) = item { Some(&row[..]) } else { None });
        let commands = rows.collect::<Option<Vec<_>>>().and_then(|rows| self.translate(key, &rows));
        commands.ok_or(RespClientError::InvalidReply)
    }

    fn translate(&mut self, key: &Bytes, rows: &[&[RespValue]]) -> Option<Vec<Args>> {
        let group = self.remaining.last().cloned().unwrap_or_default();
        let xgroup = |subcommand: &'static str, rest: [Bytes; 2]| {
            ["xgroup".into(), subcommand.into(), key.clone()].into_iter().chain(rest)
        };
        match self.request {
            Request::Groups => {
                self.remaining = rows.iter().map(|row| field(row, "name")).collect::<Option<_>>()?;
                self.request = Request::Consumers;
                let create = |(row, name): (&&[RespValue], &Bytes)| {
                    let create = xgroup("CREATE", [name.clone(), field(row, "last-delivered-id")?]);
                    Some(create.chain(option("ENTRIESREAD", field(row, "entries-read"))).collect())
                };
                rows.iter().zip(&self.remaining).map(create).collect()
            }
            Request::Consumers => {
                self.request = Request::Pending { start: "-".into() };
                let create = |name: Bytes| xgroup("CREATECONSUMER", [group.clone(), name]).collect();
                rows.iter().map(|row| field(row, "name").map(create)).collect()
            }
            Request::Pending { .. } => {
                match rows.get(PAGE_SIZE - 1..).and_then(<[_]>::last) {
                    Some(last) => {
                        let start = [&b"("[..], &scalar(last.first()?)?].concat().into();
                        self.request = Request::Pending { start };
                    }
                    None => self.finish_group(),
                }
                // A row of `XPENDING` has the arguments of one entry, in the same order.
                let entries = rows.iter().copied().flatten().map(scalar);
                let restore = [RESTORE.name.into(), key.clone(), group].map(Some).into_iter().chain(entries);
                Some(if rows.is_empty() { Vec::new() } else { vec![restore.collect::<Option<_>>()?] })
            }
        }
    }

    fn finish_group(&mut self) {
        self.remaining.pop();
        self.request = Request::Consumers;
    }

    /// Abandons the current group, which was destroyed during the import. Returns the command that removes its copy.
    pub fn discard_group(&mut self, key: &Bytes) -> Args {
        let group = self.remaining.last().cloned().unwrap_or_default();
        self.finish_group();
        vec!["xgroup".into(), "DESTROY".into(), key.clone(), group]
    }

    /// Whether everything is copied. Call this after a reply.
    pub fn is_done(&self) -> bool {
        self.remaining.is_empty()
    }
}
