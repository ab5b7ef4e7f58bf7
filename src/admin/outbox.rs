//! Lists undelivered writes, resolves dead letters, and stores merge functions. These requests go to the nodes'
//! outboxes instead of the meta leader, so the lanes can be listed without a quorum.

use std::ops::RangeInclusive;

use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::Bytes;
use futures_util::future::join_all;
use serde::Serialize;

use nodenomad_client::{self as client, Client};
use nodenomad_net::wire::available_write::Change;
use nodenomad_net::wire::outbox_request::Body;
use nodenomad_net::wire::{AcceptState, AvailableWrite, DeadLetter, LaneId, MergeFunction, OutboxReply};
use nodenomad_view::escape::JsonKey;
use nodenomad_view::humanize::count;

use super::error::{Error, ErrorKind};
use super::outcome::Outcome;

const LIST: &str = "nomad outbox ls";

#[derive(Default, Serialize)]
pub struct Listing {
    pub lanes: Vec<LaneView>,
    /// The nodes that did not respond, and that may have further lanes.
    pub unreachable_nodes: Vec<u64>,
    /// `None` if the queue cannot be read.
    pub dead_letters: Option<Vec<LetterView>>,
    /// The number at which further dead letters may start.
    #[serde(skip)]
    pub next: Option<u64>,
}

#[derive(Serialize)]
pub struct LaneView {
    pub lane: String,
    /// The node that stores this copy of the lane.
    pub node: u64,
    pub pending: u64,
    pub bytes: u64,
    pub oldest_ms: Option<u64>,
    pub lost: u64,
    pub problem: Option<String>,
}

#[derive(Serialize)]
pub struct LetterView {
    pub number: u64,
    pub node: u64,
    pub accepted_ms: u64,
    pub user: Option<String>,
    pub reason: String,
    pub message: String,
    pub write: Option<WriteView>,
}

/// A write. In JSON, its arguments are text, or in base64 if one of them is not UTF-8.
#[derive(Serialize)]
pub struct WriteView {
    #[serde(flatten)]
    key: JsonKey,
    pub operation: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    arguments: Option<Vec<String>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    arguments_b64: Option<Vec<String>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ttl_ms: Option<u64>,
    #[serde(skip)]
    pub raw_key: Bytes,
    #[serde(skip)]
    pub raw_arguments: Vec<Bytes>,
}

/// What to do with a dead letter before it is removed.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Resolution {
    /// Executes it as a new write.
    Apply,
    Discard,
}

impl WriteView {
    pub fn new(write: AvailableWrite) -> WriteView {
        let (operation, arguments): (_, Vec<Bytes>) = match write.change {
            None => ("unknown", Vec::new()),
            Some(Change::Put(value)) => ("put", vec![value]),
            Some(Change::Delete(_)) => ("del", Vec::new()),
            Some(Change::Increment(by)) => ("incr", vec![by.to_string().into()]),
            Some(Change::Reset(_)) => ("reset", Vec::new()),
            Some(Change::Expire(_)) => ("expire", Vec::new()),
            Some(Change::SetAdd(elements)) => ("set-add", elements.items),
            Some(Change::SetRemove(elements)) => ("set-rem", elements.items),
            Some(Change::MapPut(elements)) => ("map-put", elements.items),
            Some(Change::MapRemove(elements)) => ("map-del", elements.items),
            Some(Change::MapIncrement(add)) => ("map-incr", vec![add.field, add.by.to_string().into()]),
            Some(Change::FlagOn(elements)) => ("map-on", elements.items),
            Some(Change::FlagOff(elements)) => ("map-off", elements.items),
            Some(Change::PushFront(elements)) => ("push-front", elements.items),
            Some(Change::PushBack(elements)) => ("push-back", elements.items),
            Some(Change::StreamAppend(elements)) => ("stream-add", elements.items),
        };
        let name = write.key.slice(write.key.len().min(1)..);
        let as_text: Option<Vec<_>> =
            arguments.iter().map(|it| String::from_utf8(it.to_vec()).ok()).collect();
        WriteView {
            key: JsonKey::new(&name),
            operation,
            arguments_b64: as_text
                .is_none()
                .then(|| arguments.iter().map(|it| BASE64_STANDARD.encode(it)).collect()),
            arguments: as_text,
            ttl_ms: Some(write.ttl_ms).filter(|ttl_ms| *ttl_ms > 0),
            raw_key: name,
            raw_arguments: arguments,
        }
    }
}

impl From<DeadLetter> for LetterView {
    fn from(letter: DeadLetter) -> LetterView {
        LetterView {
            number: letter.number,
            node: letter.node,
            accepted_ms: letter.accepted_ms,
            reason: letter.reason().as_str_name().trim_start_matches("DEAD_").to_lowercase(),
            write: letter.write.map(WriteView::new),
            user: Some(letter.user).filter(|user| !user.is_empty()),
            message: letter.message,
        }
    }
}

/// Parses the name of a lane, such as `n2/1798300000000`.
pub fn parse_lane(text: &str) -> Option<LaneId> {
    let (node, number) = text.strip_prefix('n')?.split_once('/')?;
    Some(LaneId { node: node.parse().ok()?, number: number.parse().ok()? })
}

pub fn lane_name(lane: LaneId) -> String {
    format!("n{}/{}", lane.node, lane.number)
}

/// Lists all lanes, and the dead letters from the number `from` on. Without a `limit`, it reads one page of them.
pub async fn list(client: &Client, from: u64, limit: Option<usize>) -> Result<Outcome<Listing>, Error> {
    let (lanes, letters) = tokio::join!(biased; lanes(client), dead_letters(client, from, limit));
    let mut outcome = lanes?;
    // The lanes matter most when there is no quorum, so they are returned even if the queue cannot be read.
    match letters {
        Ok((letters, next)) => (outcome.result.dead_letters, outcome.result.next) = (Some(letters), next),
        Err(error) => outcome.warnings.push(error.to_string()),
    }
    Ok(outcome)
}

/// The numbers of the dead letters in these ranges. Fails if a range has none.
pub async fn existing(client: &Client, ranges: &[RangeInclusive<u64>]) -> Result<Vec<u64>, Error> {
    let mut numbers = Vec::new();
    for range in ranges {
        let before = numbers.len();
        let mut next = Some(*range.start());
        while let Some(from) = next.filter(|from| range.contains(from)) {
            let page = dead_letters(client, from, None).await?;
            numbers.extend(page.0.iter().map(|letter| letter.number).filter(|it| range.contains(it)));
            next = page.1;
        }
        if numbers.len() == before {
            let what = match range.start() == range.end() {
                true => format!("dead letter {} does not exist", range.start()),
                false => format!("no dead letter has a number from {} to {}", range.start(), range.end()),
            };
            return Err(Error::new(ErrorKind::Missing, what).hint(LIST));
        }
    }
    numbers.sort_unstable();
    numbers.dedup();
    Ok(numbers)
}

/// Removes a dead letter. It stays if its write is applied and still does not fit its key.
pub async fn resolve(client: &Client, number: u64, resolution: Resolution) -> Result<Outcome, Error> {
    let (body, verb, done) = match resolution {
        Resolution::Apply => (Body::Apply(number), "apply", "applied"),
        Resolution::Discard => (Body::Discard(number), "drop", "dropped"),
    };
    let what = format!("cannot {verb} dead letter {number}");
    match send(client, body, &what)
        .await?
        .results
        .first()
        .filter(|it| it.state() == AcceptState::AcceptRefused)
    {
        None => Ok(Outcome::new(format!("{done} dead letter {number}"), ())),
        Some(refused) => Err(Error::new(ErrorKind::Refused, what)
            .because(&refused.message)
            .hint(format!("change the key and retry, or run nomad outbox drop {number}"))),
    }
}

/// Gives up on the lost writes of a lane, so that its delivery continues, and returns their number. A dry run only
/// checks that no node has intact writes of the lane, and returns 0.
pub async fn drop_lane(client: &Client, lane: LaneId, dry_run: bool) -> Result<Outcome<u64>, Error> {
    let name = lane_name(lane);
    let what = format!("cannot drop the lost writes of lane {name}");
    let listed = lanes(client).await?;
    if let Some(intact) = listed.result.lanes.iter().find(|it| it.lane == name && it.lost == 0) {
        return Err(Error::new(ErrorKind::Refused, what)
            .because(format!("n{} still has intact writes of it", intact.node))
            .hint("wait for their delivery; nomad outbox ls"));
    }
    if dry_run {
        return Ok(listed.with(format!("no node that responds has intact writes of lane {name}"), 0));
    }
    let map = client.map();
    let requests: Vec<_> =
        map.members().map(|(node, _)| client.outbox(Some(node), Body::Skip(lane))).collect();
    let replies = join_all(requests).await;
    if replies.iter().all(Result::is_err) {
        let is_relevant = |error: &client::Error| !matches!(error, client::Error::NotFound(_));
        return Err(match replies.into_iter().filter_map(Result::err).find(is_relevant) {
            Some(error) => Error::cluster(what, error),
            None => Error::new(ErrorKind::Missing, what).because("no node is waiting for them").hint(LIST),
        });
    }
    let lost: u64 = replies.iter().flatten().map(|reply| reply.number).sum();
    Ok(listed.with(format!("lost writes dropped from lane {name}: {}", count(lost)), lost))
}

pub async fn function(client: &Client, name: &str) -> Result<MergeFunction, Error> {
    let reply =
        send(client, Body::FunctionGet(name.to_owned()), &format!("cannot read merge function {name}"))
            .await?;
    let missing =
        || Error::missing(format!("merge function {name}"), format!("nomad outbox merge put {name} FILE"));
    reply.function.ok_or_else(missing)
}

/// Stores a merge function, or deletes it if there is no `source`.
pub async fn set_function(
    client: &Client,
    name: &str,
    source: Option<String>,
) -> Result<Outcome<MergeFunction>, Error> {
    let what = format!("cannot change merge function {name}");
    let done = match &source {
        None => function(client, name).await.map(|_| "deleted")?,
        // On the wire, an empty source deletes the function.
        Some(source) if source.trim().is_empty() => {
            let hint = "write the body of a function, such as: return current .. late";
            return Err(Error::new(ErrorKind::Invalid, what).because("its source is empty").hint(hint));
        }
        Some(_) => "stored",
    };
    let function = MergeFunction { name: name.to_owned(), source: source.unwrap_or_default(), version: 0 };
    let stored = send(client, Body::FunctionSet(function), &what).await?.function.unwrap_or_default();
    Ok(Outcome::new(format!("{done} merge function {name}"), stored))
}

/// The lanes of all nodes that respond, with a warning for each other node. Fails if none responds.
async fn lanes(client: &Client) -> Result<Outcome<Listing>, Error> {
    // A gateway's cached map may lack a new member. If the refresh fails, the known members are asked.
    let _ = client.refresh().await;
    let nodes: Vec<_> = client.map().members().map(|(node, _)| node).collect();
    let requests: Vec<_> = nodes.iter().map(|node| client.outbox(Some(*node), Body::Lanes(true))).collect();
    let replies = join_all(requests).await;
    let any_responded = replies.iter().any(Result::is_ok);
    let mut outcome = Outcome::<Listing>::default();
    for (node, reply) in nodes.into_iter().zip(replies) {
        let what = format!("cannot read the outbox of {node}");
        match reply {
            Err(_) if any_responded => {
                outcome.warnings.push(what);
                outcome.result.unreachable_nodes.push(node.0);
            }
            Err(error) => return Err(Error::cluster(what, error)),
            Ok(reply) => outcome.result.lanes.extend(reply.lanes.into_iter().map(|lane| LaneView {
                lane: lane_name(lane.lane.unwrap_or_default()),
                node: node.0,
                pending: lane.pending,
                bytes: lane.bytes,
                oldest_ms: Some(lane.oldest_ms).filter(|at_ms| *at_ms > 0),
                lost: lane.lost,
                problem: Some(lane.problem).filter(|problem| !problem.is_empty()),
            })),
        }
    }
    Ok(outcome)
}

/// Returns up to `limit` letters or one page, and the number at which to continue.
async fn dead_letters(
    client: &Client,
    mut from: u64,
    limit: Option<usize>,
) -> Result<(Vec<LetterView>, Option<u64>), Error> {
    let mut letters = Vec::new();
    loop {
        let page = send(client, Body::DeadLetters(from), "cannot read the dead letters").await?;
        letters.extend(page.dead_letters.into_iter().map(LetterView::from));
        match limit {
            Some(limit) if letters.len() > limit => {
                let next = letters.split_off(limit)[0].number;
                return Ok((letters, Some(next)));
            }
            Some(_) if page.number != 0 => from = page.number,
            _ => return Ok((letters, Some(page.number).filter(|next| *next != 0))),
        }
    }
}

async fn send(client: &Client, body: Body, what: &str) -> Result<OutboxReply, Error> {
    client.outbox(None, body).await.map_err(|error| Error::cluster(what, error))
}
