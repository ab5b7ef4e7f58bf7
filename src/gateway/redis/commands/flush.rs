//! `FLUSHDB` and `FLUSHALL`: a data job that `nomad job undo` can revert ([`nodenomad_model::data_job`]).
//!
//! A flush is not atomic: other clients see the keys disappear gradually, and their concurrent writes may survive. It
//! skips the rows of graphs and views. Below cluster version 4, the gateway deletes the keys itself.

use crate::memory_usage::{KEY_OVERHEAD_BYTES, WRITE_COPIES};
use crate::reply::Reply;
use nodenomad_client::schema::SchemaError;
use nodenomad_client::{Client, Effects, Error};
use nodenomad_gateway::memory::Reservation;
use nodenomad_model::access::Permissions;
use nodenomad_model::bulk::{self, Action, Catalog, Kind, Operation, Request};
use nodenomad_model::data_job::wire::Range;
use nodenomad_model::data_job::{JobKind, JobRequest};
use nodenomad_model::key::KeyRange;

/// A flush waits for its own deletes whenever they may take this much memory.
const PENDING_DELETES_MAX_BYTES: usize = 16 << 20;

/// Deletes the keys of a range, which the caller must be allowed to write.
pub async fn flush(
    client: &Client,
    range: KeyRange,
    catalog: &Catalog,
    memory: &Reservation,
) -> Result<Reply, Error> {
    let refused =
        |cause: &dyn std::fmt::Display| Ok(Reply::error(format!("ERR nothing was deleted, because {cause}")));
    let plan = match bulk::plan(
        &Request::new(Operation::Delete, range.clone(), &[]),
        catalog,
        &Permissions::default(),
    ) {
        Ok(plan) => plan,
        Err(refusal) => return refused(&refusal),
    };
    let spans = |is_memory: bool| -> Vec<KeyRange> {
        let spans = plan.with_action(Action::Write).filter(|span| (span.kind == Kind::Memory) == is_memory);
        spans.map(|span| span.range.clone()).collect()
    };
    let (mut own, on_disk) = (spans(true), spans(false));
    let effects = Effects::default();
    if !client.has_jobs().await? {
        own.extend(on_disk);
    } else if client.has_any_key(&on_disk).await? {
        let request = JobRequest {
            kind: Some(JobKind::Delete(Range::new(&range))),
            supersede: true,
            ..JobRequest::default()
        };
        let id = match client.start_job(&request).await {
            Ok(started) => started.job.id,
            Err(Error::Conflict(cause)) => return refused(&cause),
            Err(error) => return Err(error),
        };
        let job = client.wait_for_job(id, true, &|_| {}).await?.job.unwrap_or_default();
        client.job_result(&job).map_err(|error| match error {
            SchemaError::Request(error) => error,
            other => client.refusal(other.to_string()),
        })?;
        effects.commit(job.counts().changed);
    }
    let may_buffer = |keys: usize, key_bytes: usize| {
        let bytes = keys * KEY_OVERHEAD_BYTES + WRITE_COPIES * key_bytes;
        bytes <= PENDING_DELETES_MAX_BYTES && memory.try_grow(bytes).is_ok()
    };
    client.delete_ranges(&own, &effects, &may_buffer).await.map_err(|error| effects.error(error))?;
    Ok(Reply::OK)
}
