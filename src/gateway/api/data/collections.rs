//! Sets, maps and lists: their updates, and reads of the elements of any collection.
//!
//! An update is the same request to the node's outbox that the Rust client sends, so all clients share one set of rules.
//! An update with an identity is committed together with a record instead ([`super::idempotent::collection`]). That
//! needs a quorum, so with `writes=available` it is sent to the outbox once, and a retry is refused.

use bytes::Bytes;
use nodenomad_client::types::ReadSource;
use nodenomad_client::{Client, Error, FoundRow, WriteState};
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::collection::Kind;
use nodenomad_model::data::collection::elements::{Element, PageBounds, Selection};
use nodenomad_model::data::key::Key;
use nodenomad_model::shard::tier::unsupported;
use nodenomad_net::wire::available_write::Change;
use nodenomad_net::wire::{self, AcceptResult, AvailableWrite, DeadLetterReason, FieldIncrement};
use nodenomad_view::browse::content::{self, Found};
use parking_lot::Mutex;

use super::idempotent::collection::{CANNOT_UPDATE, UpdateIdentity};
use super::{convert, read};
use crate::call::Call;
use crate::json::memory_for;
use crate::problem::{Code, OrProblem, Problem};
use crate::proto::{self, CollectionOperation as Operation, CollectionType};

/// The maximum number of elements in one page.
pub const PAGE_ELEMENTS_MAX: u64 = 1000;
const CANNOT_READ: &str = "cannot read the collection";

/// Selects a page of at most `limit` elements. A limit of 0 selects the largest page.
pub fn page(cursor: u64, limit: u64) -> Selection {
    let count = if limit == 0 { PAGE_ELEMENTS_MAX } else { limit.min(PAGE_ELEMENTS_MAX) };
    Selection::Page(PageBounds { cursor, count, max_bytes: read::PAGE_MAX_BYTES as u64 })
}

/// The state that a request reads. An `at` of 0 means the latest.
pub fn source(at: u64, local: bool) -> Result<ReadSource, Problem> {
    match (at, local) {
        (0, false) => Ok(ReadSource::Latest),
        (0, true) => Ok(ReadSource::Local),
        (_, false) => Ok(ReadSource::Snapshot(Timestamp(at))),
        (_, true) => Err(Problem::invalid("`local` cannot be combined with `at`")),
    }
}

/// Reads a key on disk, and the selected elements if it holds a collection. Reserves memory for all that it loads.
pub async fn find(
    call: &Call,
    client: &Client,
    key: &Key,
    source: ReadSource,
    selection: &Selection,
) -> Result<Found, Error> {
    call.memory().retry(|| try_find(call, client, key, source, selection)).await
}

async fn try_find(
    call: &Call,
    client: &Client,
    key: &Key,
    source: ReadSource,
    selection: &Selection,
) -> Result<Found, Error> {
    let total = Mutex::new(0);
    let meter = |rows: &[Option<FoundRow>]| -> Result<(), Error> {
        let mut total = total.lock();
        *total += rows.iter().flatten().map(|row| memory_for(&row.value.value)).sum::<usize>();
        Ok(call.memory().try_grow(*total)?)
    };
    content::find(client, key, source, selection, &meter).await
}

/// Reads from a collection, which must be of the type `wanted` if one is given. A missing key has no elements.
pub async fn find_collection(
    call: &Call,
    name: &[u8],
    wanted: Option<Kind>,
    source: ReadSource,
    selection: &Selection,
) -> Result<Found, Problem> {
    let key = convert::key(name)?;
    check_on_disk(call, &key).or_problem(CANNOT_READ)?;
    let found = find(call, call.client(), &key, source, selection).await.or_problem(CANNOT_READ)?;
    if found.row.is_none() || found.kind.is_some_and(|kind| wanted.is_none_or(|wanted| kind == wanted)) {
        return Ok(found);
    }
    let actual = found.kind.map_or("plain value", Kind::name);
    let wanted = wanted.map_or("collection", Kind::name);
    Err(Problem::new(Code::WrongType, CANNOT_READ)
        .because(format!("the key holds a {actual}, not a {wanted}")))
}

/// Serves `Collections.Read`.
pub async fn read_elements(
    call: Call,
    request: proto::CollectionReadRequest,
) -> Result<proto::CollectionReadResponse, Problem> {
    let kind = match CollectionType::try_from(request.r#type) {
        Ok(CollectionType::Set) => Kind::Set,
        Ok(CollectionType::Map) => Kind::Hash,
        Ok(CollectionType::List) => Kind::List,
        Ok(CollectionType::Unspecified) | Err(_) => {
            return Err(Problem::invalid("the type of the collection is missing or unknown"));
        }
    };
    let selection = match request.name {
        None => page(request.cursor, request.limit),
        Some(name) if kind != Kind::List && request.cursor == 0 && request.limit == 0 => {
            Selection::Named(name)
        }
        Some(_) => {
            return Err(Problem::invalid("`name` cannot be combined with a list, `cursor` or `limit`"));
        }
    };
    let source = source(request.at, request.local)?;
    let found = Box::pin(find_collection(&call, &request.key, Some(kind), source, &selection)).await?;
    if !request.local {
        call.note_leader(&request.key);
    }
    let convert = |element| match element {
        Element::Member(name) => proto::CollectionElement { name, value: Bytes::new() },
        Element::Field(name, value) => proto::CollectionElement { name, value },
        Element::Item(_, value) => proto::CollectionElement { name: Bytes::new(), value },
        Element::Scored(..) | Element::Entry(..) => unreachable!("the key holds a set, a map or a list"),
    };
    Ok(proto::CollectionReadResponse {
        elements: found.elements.selected.into_iter().map(convert).collect(),
        length: found.elements.length,
        next_cursor: found.elements.next.unwrap_or(0),
        at: found.at.0,
        pending_writes: found.pending.unwrap_or(0),
    })
}

/// Applies an update, at most once for its `id` or for `idempotency_key`.
pub async fn update(
    call: &Call,
    request: proto::CollectionUpdateRequest,
    idempotency_key: Option<&[u8]>,
) -> Result<proto::CollectionUpdateResponse, Problem> {
    let result = Box::pin(execute(call, &request, idempotency_key)).await.map_err(|mut problem| {
        // Without a record, a failure says nothing about an earlier attempt that may still be in progress.
        problem.conclusive = request.id.is_some_and(|id| !id.retry) && !problem.is_outcome_unknown();
        problem
    })?;
    match WriteState::from_result(call.host().node(), &result) {
        Ok(WriteState::Committed { stamp, number }) => {
            call.client().observe(stamp);
            call.note_leader(&request.key);
            Ok(proto::CollectionUpdateResponse { result: number, ts: stamp.0, accepted_copies: 0 })
        }
        Ok(WriteState::Accepted { copies }) => {
            Ok(proto::CollectionUpdateResponse { accepted_copies: copies, ..Default::default() })
        }
        Err(error) => {
            let mut problem = match result.reason() {
                DeadLetterReason::DeadWrongType => {
                    Problem::new(Code::WrongType, CANNOT_UPDATE).because(&result.message)
                }
                _ => Problem::from_error(CANNOT_UPDATE, &error),
            };
            problem.conclusive = request.id.is_some() && !problem.is_outcome_unknown();
            Err(problem)
        }
    }
}

async fn execute(
    call: &Call,
    request: &proto::CollectionUpdateRequest,
    idempotency_key: Option<&[u8]>,
) -> Result<AcceptResult, Problem> {
    let key = convert::key(&request.key)?;
    let change = Some(change_of(request)?);
    let write = AvailableWrite { key: key.to_bytes(), seen: request.seen, ttl_ms: request.ttl_ms, change };
    check_on_disk(call, &key).or_problem(CANNOT_UPDATE)?;
    if let Some(identity) = UpdateIdentity::of(call, request, idempotency_key)? {
        const NO_RETRIES: &str = "a write to a prefix with writes=available cannot be retried safely";
        if !call.client().has_available_writes(&request.key) {
            return identity.commit(call, &key, write).await;
        }
        if idempotency_key.is_some() {
            let hint = "send the request without Idempotency-Key, and do not repeat it";
            return Err(Problem::invalid(CANNOT_UPDATE).because(NO_RETRIES).hint(hint));
        }
        if request.id.is_some_and(|id| id.retry) {
            let hint = "read the collection to find out whether the first attempt was applied";
            let mut problem =
                Problem::new(Code::UnknownOutcome, CANNOT_UPDATE).because(NO_RETRIES).hint(hint);
            problem.is_final = true;
            return Err(problem);
        }
    }
    let mut results = call.client().accept(vec![write]).await.or_problem(CANNOT_UPDATE)?;
    Ok(results.pop().expect("each write has one result"))
}

/// The outbox checks the number of elements and their sizes.
fn change_of(request: &proto::CollectionUpdateRequest) -> Result<Change, Problem> {
    let names = || match request.elements.iter().all(|element| element.value.is_empty()) {
        true => Ok(wire::Elements { items: request.elements.iter().map(|it| it.name.clone()).collect() }),
        false => Err(Problem::invalid("the elements of this operation cannot have a `value`")),
    };
    let values = || match request.elements.iter().all(|element| element.name.is_empty()) {
        true => Ok(wire::Elements { items: request.elements.iter().map(|it| it.value.clone()).collect() }),
        false => Err(Problem::invalid("the items of a list cannot have a `name`")),
    };
    Ok(match Operation::try_from(request.operation).unwrap_or(Operation::Unspecified) {
        Operation::Unspecified => return Err(Problem::invalid("the operation is missing or unknown")),
        Operation::MapIncr => match &names()?.items[..] {
            [field] => Change::MapIncrement(FieldIncrement { field: field.clone(), by: request.by }),
            _ => return Err(Problem::invalid("an increment takes exactly one element")),
        },
        _ if request.by != 0 => return Err(Problem::invalid("only an increment can have `by`")),
        Operation::SetAdd => Change::SetAdd(names()?),
        Operation::SetRemove => Change::SetRemove(names()?),
        Operation::MapPut => {
            let items = request.elements.iter().flat_map(|it| [it.name.clone(), it.value.clone()]).collect();
            Change::MapPut(wire::Elements { items })
        }
        Operation::MapRemove => Change::MapRemove(names()?),
        Operation::MapTurnOn => Change::FlagOn(names()?),
        Operation::MapTurnOff => Change::FlagOff(names()?),
        Operation::ListPush => Change::PushBack(values()?),
        Operation::ListPushFront => Change::PushFront(values()?),
    })
}

/// The nodes would refuse the request too, but name the snapshot or transaction that it uses internally.
fn check_on_disk(call: &Call, key: &Key) -> Result<(), Error> {
    match call.client().classes().find(key).filter(|_| call.client().is_in_memory(key)) {
        Some(owner) => Err(call.client().refusal(unsupported("collections", &owner.prefix))),
        None => Ok(()),
    }
}
