//! `XCLAIM` and `XAUTOCLAIM`: transfer pending entries to another consumer.
//!
//! Both commands drop the pending entries that they find to be deleted from the stream. If the reply must be cut, they
//! stop claiming, so the remaining entries stay with their consumers.

use std::collections::BTreeMap;

use bytes::Bytes;
use nodenomad_model::data::collection::consumer_groups::{Group, PendingEntry};
use nodenomad_model::data::collection::stream::{Id, Stream};
use nodenomad_model::data::collection::{Changes, Collection};
use nodenomad_resp::number::parse_integer;
use nodenomad_resp::reply::Reply;

use super::groups::{Attempt, DELIVERED_MAX, open_group};
use super::pending::idle_ms;
use super::{entry_reply, id_reply, parse_bound, parse_id};
use crate::collections::arguments::{is_keyword, syntax_error};
use crate::collections::reply_budget::ReplyBudget;
use crate::collections::view::{CommandError, WriteBuffer};

/// `XAUTOCLAIM` claims this many entries by default, and (below) examines this many times its count.
const DEFAULT_COUNT: u64 = 100;
const EXAMINED_FACTOR: u64 = 10;
/// The highest count that Redis accepts.
const COUNT_MAX: i64 = i64::MAX / 16;

/// What a claim requires of a pending entry, and how it changes the entry.
struct ClaimOptions {
    min_idle_ms: i64,
    delivered_ms: u64,
    /// Replaces the number of deliveries.
    deliveries: Option<u64>,
    /// Claim entries that are not pending, too.
    is_forced: bool,
    /// Reply with IDs only, and do not count a delivery.
    is_just_id: bool,
    /// Advance the group to this ID.
    last_id: Id,
}

impl ClaimOptions {
    fn new(min_idle: &Bytes, command: &str, now_ms: u64) -> Result<ClaimOptions, CommandError> {
        Ok(ClaimOptions {
            min_idle_ms: number_arg(min_idle, "min-idle-time", command)?,
            delivered_ms: now_ms,
            deliveries: None,
            is_forced: false,
            is_just_id: false,
            last_id: Id::default(),
        })
    }

    /// Parses the options of `XCLAIM`.
    fn parse(&mut self, args: &[Bytes], now_ms: u64) -> Result<(), CommandError> {
        // The client's clock may be ahead, so a time in the future is not an error.
        let past_or_now = |ms: i64| u64::try_from(ms).map_or(now_ms, |ms| ms.min(now_ms));
        let mut args = args.iter();
        while let Some(name) = args.next() {
            let uppercase = name.to_ascii_uppercase();
            let has_value = !matches!(&uppercase[..], b"FORCE" | b"JUSTID");
            match (&uppercase[..], has_value.then(|| args.next()).flatten()) {
                (b"FORCE", _) => self.is_forced = true,
                (b"JUSTID", _) => self.is_just_id = true,
                (b"IDLE", Some(ms)) => {
                    let idle_ms = number_arg(ms, "IDLE option", "XCLAIM")?;
                    self.delivered_ms = past_or_now((now_ms as i64).saturating_sub(idle_ms));
                }
                (b"TIME", Some(ms)) => {
                    self.delivered_ms = past_or_now(number_arg(ms, "TIME option", "XCLAIM")?)
                }
                (b"RETRYCOUNT", Some(count)) => {
                    self.deliveries = u64::try_from(number_arg(count, "RETRYCOUNT option", "XCLAIM")?).ok();
                }
                (b"LASTID", Some(id)) => self.last_id = parse_id(id, 0)?,
                _ => {
                    let name = String::from_utf8_lossy(name);
                    return Err(CommandError::reject(format!("ERR Unrecognized XCLAIM option '{name}'")));
                }
            }
        }
        Ok(())
    }
}

fn number_arg(arg: &Bytes, name: &str, command: &str) -> Result<i64, CommandError> {
    parse_integer(arg)
        .ok_or_else(|| CommandError::reject(format!("ERR Invalid {name} argument for {command}")))
}

/// The effects of one command, which are applied together.
struct Claim<'k> {
    stream: Stream<'k>,
    group: Group,
    attempt: Attempt,
    options: ClaimOptions,
    now_ms: u64,
    /// The claimed IDs in the order of the reply. `XCLAIM` can name an ID several times.
    claimed: Vec<Id>,
    budget: ReplyBudget,
    /// The entries to claim are too large for one reply.
    is_partial: bool,
    updated: BTreeMap<Id, PendingEntry>,
    /// The pending IDs that are no longer in the stream.
    deleted: Vec<Id>,
}

impl<'k> Claim<'k> {
    fn begin(
        (mut stream, group): (Stream<'k>, Group),
        consumer: &Bytes,
        options: ClaimOptions,
        budget: ReplyBudget,
        now_ms: u64,
    ) -> Result<Claim<'k>, CommandError> {
        let attempt = Attempt::begin(&mut stream, &group, consumer, now_ms)?;
        let (claimed, updated, deleted) = Default::default();
        Ok(Claim {
            stream,
            group,
            attempt,
            options,
            now_ms,
            claimed,
            budget,
            is_partial: false,
            updated,
            deleted,
        })
    }

    /// Decides whether the reply must be cut, given the pending entry and the size of each entry to examine next.
    fn plan(&mut self, entries: impl Iterator<Item = (Option<PendingEntry>, Option<u64>)>) {
        let ClaimOptions { is_forced, is_just_id, min_idle_ms, .. } = self.options;
        let now_ms = self.now_ms;
        let sizes = entries.filter_map(|(pending, bytes)| {
            bytes.filter(|_| pending.map_or(is_forced, |entry| idle_ms(&entry, now_ms) >= min_idle_ms))
        });
        self.is_partial |= !is_just_id && !self.budget.can_hold(sizes);
    }

    fn is_reply_full(&self) -> bool {
        self.is_partial && self.budget.is_part_full()
    }

    /// Claims an entry if the options allow it. `bytes` is the entry's size, if it is still in the stream.
    fn examine(&mut self, id: Id, pending: Option<PendingEntry>, bytes: Option<u64>) {
        let exists = bytes.is_some();
        let deliveries = match self.updated.get(&id).copied().or(pending) {
            Some(_) if !exists => return self.deleted.push(id),
            Some(entry) if idle_ms(&entry, self.now_ms) >= self.options.min_idle_ms => entry.deliveries,
            None if exists && self.options.is_forced => 1,
            _ => return,
        };
        let ClaimOptions { delivered_ms, is_just_id, .. } = self.options;
        let deliveries = self.options.deliveries.unwrap_or(deliveries.saturating_add((!is_just_id).into()));
        let consumer = self.attempt.consumer.number();
        self.updated.insert(id, PendingEntry { id, consumer, delivered_ms, deliveries });
        self.claimed.push(id);
        self.budget.add(bytes.unwrap_or(0));
    }

    /// Returns the claimed entries, and the changes to the stream if it must be written.
    fn finish(self) -> Result<(Reply, Option<Changes>), CommandError> {
        let Claim { mut stream, mut group, mut attempt, options, claimed, updated, deleted, now_ms, .. } =
            self;
        let replies = match options.is_just_id {
            true => claimed.iter().copied().map(id_reply).collect(),
            false => {
                let entries = claimed.iter().zip(stream.get(&claimed)?);
                entries.filter_map(|(id, fields)| Some(entry_reply((*id, fields?)))).collect()
            }
        };
        if options.last_id > group.last_delivered {
            group.last_delivered = options.last_id;
            stream.update_group(&group)?;
        } else if claimed.is_empty() && deleted.is_empty() && !attempt.must_be_recorded {
            return Ok((Reply::Array(replies), None));
        }
        if !claimed.is_empty() {
            attempt.consumer.active_ms = Some(now_ms);
        }
        stream.update_consumer(&group, &attempt.consumer)?;
        stream.put_pending(&group, &updated.into_values().collect::<Vec<_>>())?;
        stream.remove_pending(&group, &deleted)?;
        Ok((Reply::Array(replies), Some(stream.finish()?)))
    }
}

/// `XCLAIM key group consumer min-idle-time id ... [option ...]`
pub(super) fn claim(
    key: &Bytes,
    args: &[Bytes],
    keys: &mut WriteBuffer,
    now_ms: u64,
) -> Result<Reply, CommandError> {
    let opened = open_group(keys, key, &args[0], "")?;
    let mut options = ClaimOptions::new(&args[2], "XCLAIM", now_ms)?;
    let ids: Vec<Id> = args[3..].iter().map_while(|arg| parse_id(arg, 0).ok()).collect();
    options.parse(&args[3 + ids.len()..], now_ms)?;
    let mut claim = Claim::begin(opened, &args[1], options, ReplyBudget::for_streams(keys), now_ms)?;
    let pending = claim.stream.pending(&claim.group, &ids)?;
    let sizes = claim.stream.sizes_of(&ids)?;
    claim.plan(pending.iter().copied().zip(sizes.iter().copied()));
    for ((id, pending), bytes) in ids.into_iter().zip(pending).zip(sizes) {
        if claim.is_reply_full() {
            break;
        }
        claim.examine(id, pending, bytes);
    }
    let (claimed, changes) = claim.finish()?;
    changes.into_iter().try_for_each(|changes| keys.update(key, changes))?;
    Ok(claimed)
}

/// `XAUTOCLAIM key group consumer min-idle-time start [COUNT count] [JUSTID]`
pub(super) fn claim_idle(
    key: &Bytes,
    args: &[Bytes],
    keys: &mut WriteBuffer,
    now_ms: u64,
) -> Result<Reply, CommandError> {
    let mut options = ClaimOptions::new(&args[2], "XAUTOCLAIM", now_ms)?;
    let (start, mut count, mut rest) = (parse_bound(&args[3], false)?, DEFAULT_COUNT, &args[4..]);
    loop {
        rest = match rest {
            [] => break,
            [name, value, rest @ ..] if is_keyword(name, "COUNT") => {
                let wanted = parse_integer(value).filter(|count| (1..=COUNT_MAX).contains(count));
                let wanted = wanted.ok_or_else(|| CommandError::reject("ERR COUNT must be > 0"))?;
                count = DELIVERED_MAX.min(wanted as u64);
                rest
            }
            [name, rest @ ..] if is_keyword(name, "JUSTID") => {
                options.is_just_id = true;
                rest
            }
            _ => return Err(syntax_error()),
        }
    }
    let opened = open_group(keys, key, &args[0], "")?;
    let mut claim = Claim::begin(opened, &args[1], options, ReplyBudget::for_streams(keys), now_ms)?;
    let cursor = scan(&mut claim, start, count)?;
    let deleted = claim.deleted.iter().copied().map(id_reply).collect();
    let (claimed, changes) = claim.finish()?;
    changes.into_iter().try_for_each(|changes| keys.update(key, changes))?;
    Ok(Reply::Array(vec![id_reply(cursor.unwrap_or_default()), claimed, Reply::Array(deleted)]))
}

/// Examines pending entries until `count` are claimed or dropped, or the reply is full. Returns the next pending ID.
fn scan(claim: &mut Claim, mut start: Id, count: u64) -> Result<Option<Id>, CommandError> {
    for _ in 0..EXAMINED_FACTOR {
        let mut batch = claim.stream.pending_range(&claim.group, None, start..=Id::MAX, count + 1)?;
        let next = if batch.len() as u64 > count { batch.pop() } else { None };
        let sizes = claim.stream.sizes_of(&batch.iter().map(|entry| entry.id).collect::<Vec<_>>())?;
        claim.plan(batch.iter().copied().map(Some).zip(sizes.iter().copied()));
        let is_complete = |claim: &Claim| {
            (claim.claimed.len() + claim.deleted.len()) as u64 == count || claim.is_reply_full()
        };
        for (entry, bytes) in batch.into_iter().zip(sizes) {
            if is_complete(claim) {
                return Ok(Some(entry.id));
            }
            claim.examine(entry.id, Some(entry), bytes);
        }
        match next {
            Some(next) if !is_complete(claim) => start = next.id,
            _ => return Ok(next.map(|next| next.id)),
        }
    }
    Ok(Some(start))
}
