//! Turns for callers that run their own transactions, and therefore carry the tickets between requests.
//!
//! A ticket is opaque to the caller. It needs no signature, because the node authorizes its keys and caps its limits.

use std::time::Duration;

use bytes::Bytes;
use nodenomad_client::{Client, TxnAttempts};
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::KeyRange;
use nodenomad_model::requests::turns::TICKET_MAX_BYTES;
use nodenomad_net::wire::TurnTicket;
use prost::Message;
use tokio::time::Instant;

use crate::call::Call;
use crate::problem::Problem;
use crate::proto;

/// Waits for the turn of a run that is about to read `reading`, if it has a ticket or a contended key. Returns the
/// response to the request, except for its snapshot.
pub async fn poll(
    call: &Call,
    request: &proto::SnapshotRequest,
    reading: &[KeyRange],
) -> Result<proto::SnapshotResponse, Problem> {
    let mut ticket = match decode(&request.ticket)? {
        Some(ticket) => Some(ticket),
        None if request.client != 0 => {
            call.client().recent_ticket(reading.iter().map(|it| it.start.clone()), 1)
        }
        None => None,
    };
    let Some(ticket) = &mut ticket else { return Ok(proto::SnapshotResponse::default()) };
    ticket.client = if request.client == 0 { ticket.id } else { request.client };
    let queued = !call.client().poll_turn(ticket).await;
    Ok(proto::SnapshotResponse { ticket: ticket.encode_to_vec().into(), queued, ..Default::default() })
}

/// Waits for the turn of a caller that does not poll. Half of the request's time is left for the snapshot.
pub async fn wait(call: &Call, ticket: Bytes) -> Result<(), Problem> {
    let deadline = Instant::now() + call.timeout() / 2;
    let mut request = proto::SnapshotRequest { ticket, ..Default::default() };
    loop {
        let response = poll(call, &request, &[]).await?;
        if !response.queued || Instant::now() >= deadline {
            return Ok(());
        }
        request.ticket = response.ticket;
    }
}

/// The attempts of `client` to commit `request`. They take charge of the request's turn.
pub(super) fn attempts(
    call: &Call,
    client: &Client,
    request: &proto::TxnRequest,
) -> Result<TxnAttempts, Problem> {
    let mut attempts = TxnAttempts::within(client, call.timeout());
    attempts.turn = decode(&request.ticket)?.map(|ticket| call.client().hold_turn(ticket));
    if request.at != 0 {
        let age_ms = call.host().cluster_time_ms().saturating_sub(Timestamp(request.at).ms());
        attempts.began = attempts.began.checked_sub(Duration::from_millis(age_ms)).unwrap_or(attempts.began);
    }
    Ok(attempts)
}

/// Adds the ticket for the caller's next run to the error of an optimistic transaction.
pub(super) fn with_ticket(
    mut problem: Problem,
    attempts: &TxnAttempts,
    request: &proto::TxnRequest,
) -> Problem {
    problem.ticket = attempts.ticket.as_ref().filter(|_| request.at != 0).map(|it| it.encode_to_vec().into());
    problem
}

fn decode(ticket: &[u8]) -> Result<Option<TurnTicket>, Problem> {
    if ticket.is_empty() {
        return Ok(None);
    }
    let decoded =
        Some(ticket).filter(|it| it.len() <= TICKET_MAX_BYTES).and_then(|it| TurnTicket::decode(it).ok());
    let invalid =
        || Problem::invalid("invalid ticket").hint("send the ticket of the last conflict unchanged, or none");
    decoded.filter(|ticket| ticket.id != 0 && !ticket.keys.is_empty()).map(Some).ok_or_else(invalid)
}
