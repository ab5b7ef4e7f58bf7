//! `nomad outbox ls`: the lanes of all reachable nodes, and the dead-letter queue.

use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::Bytes;
use futures_util::future::join_all;
use serde::Serialize;

use crate::output::failure::{Failure, OrFail};
use crate::output::ui::Ui;
use crate::output::{format, table};
use nodenomad_client::{Client, Error};
use nodenomad_net::wire::available_write::Change;
use nodenomad_net::wire::outbox_request::Body;
use nodenomad_net::wire::{AvailableWrite, DeadLetter};
use nodenomad_outbox::lane_file::LaneName;
use nodenomad_outbox::write;
use nodenomad_tui::escape::{self, JsonKey};

/// The width of a write's arguments in a table.
const ARGUMENT_COLUMNS: usize = 40;

#[derive(Serialize)]
pub struct LaneView {
    pub lane: String,
    /// The node that stores this copy of the lane.
    pub node: u64,
    pending: u64,
    bytes: u64,
    oldest_ms: Option<u64>,
    pub lost: u64,
    problem: Option<String>,
}

/// A write, with its arguments as text, or in base64 if one of them is not UTF-8.
#[derive(Serialize)]
pub struct WriteView {
    #[serde(flatten)]
    key: JsonKey,
    operation: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    arguments: Option<Vec<String>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    arguments_b64: Option<Vec<String>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    ttl_ms: Option<u64>,
    #[serde(skip)]
    pub text: String,
}

#[derive(Serialize)]
struct LetterView {
    number: u64,
    node: u64,
    accepted_ms: u64,
    user: Option<String>,
    reason: String,
    message: String,
    write: Option<WriteView>,
}

#[derive(Serialize)]
struct Listing {
    lanes: Vec<LaneView>,
    /// The nodes that did not respond, and that may have further lanes.
    unreachable_nodes: Vec<u64>,
    /// `None` if the queue cannot be read.
    dead_letters: Option<Vec<LetterView>>,
}

impl WriteView {
    pub fn new(write: &AvailableWrite) -> WriteView {
        let mut arguments = write::items(write).to_vec();
        let (operation, last): (_, Option<Bytes>) = match &write.change {
            None => ("unknown", None),
            Some(Change::Put(value)) => ("put", Some(value.clone())),
            Some(Change::Delete(_)) => ("del", None),
            Some(Change::Increment(by)) => ("incr", Some(by.to_string().into())),
            Some(Change::Reset(_)) => ("reset", None),
            Some(Change::Expire(_)) => ("expire", None),
            Some(Change::SetAdd(_)) => ("set-add", None),
            Some(Change::SetRemove(_)) => ("set-rem", None),
            Some(Change::MapPut(_)) => ("map-put", None),
            Some(Change::MapRemove(_)) => ("map-del", None),
            Some(Change::MapIncrement(add)) => ("map-incr", Some(add.by.to_string().into())),
            Some(Change::FlagOn(_)) => ("map-on", None),
            Some(Change::FlagOff(_)) => ("map-off", None),
            Some(Change::PushFront(_)) => ("push-front", None),
            Some(Change::PushBack(_)) => ("push-back", None),
            Some(Change::StreamAppend(_)) => ("stream-add", None),
        };
        arguments.extend(last);
        let name = write.key.get(1..).unwrap_or_default();
        let as_text: Option<Vec<_>> =
            arguments.iter().map(|it| String::from_utf8(it.to_vec()).ok()).collect();
        let shown = escape::short(&arguments.join(&b' '), ARGUMENT_COLUMNS);
        WriteView {
            key: JsonKey::new(name),
            operation,
            arguments_b64: as_text
                .is_none()
                .then(|| arguments.iter().map(|it| BASE64_STANDARD.encode(it)).collect()),
            arguments: as_text,
            ttl_ms: Some(write.ttl_ms).filter(|ttl_ms| *ttl_ms > 0),
            text: format!("{operation} {} {shown}", escape::cell(name)).trim_end().to_owned(),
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
            write: letter.write.as_ref().map(WriteView::new),
            user: Some(letter.user).filter(|user| !user.is_empty()),
            message: letter.message,
        }
    }
}

pub fn letters(count: usize) -> String {
    format!("{} dead letter{}", format::count(count as u64), if count == 1 { "" } else { "s" })
}

/// The lanes of all nodes that respond, and the other nodes. Fails if none responds.
pub async fn lanes(ui: &Ui, client: &Client) -> Result<(Vec<LaneView>, Vec<u64>), Failure> {
    let nodes: Vec<_> = client.map().members().map(|(node, _)| node).collect();
    let replies = join_all(nodes.iter().map(|node| client.outbox(Some(*node), Body::Lanes(true)))).await;
    let (any_responded, mut lanes, mut unreachable) =
        (replies.iter().any(Result::is_ok), Vec::new(), Vec::new());
    for (node, reply) in nodes.into_iter().zip(replies) {
        match reply.or_fail(|| format!("cannot read the outbox of {node}")) {
            Err(failure) if any_responded => {
                ui.warn(&failure.error);
                unreachable.push(node.0);
            }
            Err(failure) => return Err(failure),
            Ok(reply) => lanes.extend(reply.lanes.into_iter().map(|lane| LaneView {
                lane: LaneName::from(lane.lane.unwrap_or_default()).to_string(),
                node: node.0,
                pending: lane.pending,
                bytes: lane.bytes,
                oldest_ms: Some(lane.oldest_ms).filter(|at_ms| *at_ms > 0),
                lost: lane.lost,
                problem: Some(lane.problem).filter(|problem| !problem.is_empty()),
            })),
        }
    }
    Ok((lanes, unreachable))
}

/// Returns more than `limit` letters if there are more.
async fn dead_letters(client: &Client, mut from: u64, limit: usize) -> Result<Vec<LetterView>, Error> {
    let mut letters = Vec::new();
    loop {
        let page = client.outbox(None, Body::DeadLetters(from)).await?;
        letters.extend(page.dead_letters.into_iter().map(LetterView::from));
        if page.number == 0 || letters.len() > limit {
            return Ok(letters);
        }
        from = page.number;
    }
}

pub async fn show(ui: &Ui, client: &Client, from: u64, limit: usize) -> Result<(), Failure> {
    let (lanes, letters) = tokio::join!(biased; lanes(ui, client), dead_letters(client, from, limit));
    let (lanes, unreachable_nodes) = lanes?;
    let mut listing = Listing { lanes, unreachable_nodes, dead_letters: None };
    // The lanes matter most when there is no quorum, so they are shown even if the queue cannot be read.
    match letters {
        Ok(letters) => listing.dead_letters = Some(letters),
        Err(error) => ui.warn(&format!("cannot read the dead letters: {}", error.cause())),
    }
    let more =
        listing.dead_letters.as_ref().and_then(|letters| letters.get(limit)).map(|letter| letter.number);
    listing.dead_letters.iter_mut().for_each(|letters| letters.truncate(limit));
    let numbers =
        || listing.dead_letters.iter().flatten().map(|letter| letter.number.to_string()).collect::<Vec<_>>();
    ui.show(&listing, || render(ui, &listing), || numbers().join("\n"))?;
    if let Some(next) = more {
        ui.note(&format!("there are more dead letters: nomad outbox ls --from {next}"));
    }
    Ok(())
}

fn render(ui: &Ui, listing: &Listing) -> String {
    let lane_row = |lane: &LaneView| {
        let problem = escape::cell(lane.problem.as_deref().unwrap_or("-").as_bytes());
        vec![
            lane.lane.clone(),
            format!("n{}", lane.node),
            format::count(lane.pending),
            lane.oldest_ms.map_or("-".to_owned(), format::datetime),
            if lane.lost > 0 { format!("{} lost; {problem}", format::count(lane.lost)) } else { problem },
        ]
    };
    let letter_row = |letter: &LetterView| {
        vec![
            letter.number.to_string(),
            format::datetime(letter.accepted_ms),
            letter.write.as_ref().map_or("-".to_owned(), |write| write.text.clone()),
            escape::cell(letter.message.as_bytes()),
        ]
    };
    let section = |header: &[&str], rows: Vec<Vec<String>>, none: &str| match rows.is_empty() {
        true => none.to_owned(),
        false => table::render(ui.columns(), header, rows).trim_end().to_owned(),
    };
    let rows = listing.lanes.iter().map(lane_row).collect();
    let none = match listing.unreachable_nodes.is_empty() {
        true => "no undelivered writes",
        false => "no undelivered writes on the nodes that responded",
    };
    let mut sections = vec![section(&["LANE", "ON", ">WRITES", "OLDEST", "PROBLEM"], rows, none)];
    if let Some(letters) = &listing.dead_letters {
        let rows = letters.iter().map(letter_row).collect();
        sections.push(section(&[">LETTER", "ACCEPTED", "WRITE", "REASON"], rows, "no dead letters"));
    }
    sections.join("\n\n")
}
