//! Turns the request for a data job into its record ([`nodenomad_model::jobs::data_job`]). Nothing is written here.
//!
//! The plan checks every permission and every span, so that a refusal changes nothing. Whether the rows allow the job
//! is found out by its worker, which also precedes the first write.

use std::collections::{BTreeMap, BTreeSet};

use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::KeyRange;
use nodenomad_model::id::ShardId;
use nodenomad_model::jobs::bulk::{self, Action, Catalog, Kind, Operation, Refusal};
use nodenomad_model::jobs::data_job::wire::{ApplySchema, Range, Undo};
use nodenomad_model::jobs::data_job::{DataJob, JobKind, JobRequest, grants, range_arguments};
use nodenomad_model::jobs::history_cut::subtract;
use nodenomad_model::metadata::access::Verb;
use nodenomad_model::reason::UNKNOWN_REQUEST;
use nodenomad_model::requests::lock;
use nodenomad_model::shard::delete_record::DELETE_RECORDS_SINCE;
use nodenomad_model::shard::fence::prefix_range;
use nodenomad_schema::{Schema, StoredSchema, TEXT_MAX_BYTES};
use prost::Message;

use crate::meta::controller::Controller;
use crate::meta::controller::admin::AdminError;
use crate::meta::reports::leaders::leaders;
use crate::metadata_view::ClusterMetadata;

/// Maximum size of the request of a job, in bytes. Every node keeps the records in memory.
pub const JOB_REQUEST_MAX_BYTES: usize = 2 * TEXT_MAX_BYTES;

/// What a request changes, and which permissions that needs.
struct Scope {
    range: KeyRange,
    verbs: Vec<Verb>,
    /// `None` if the job treats the whole range alike.
    operation: Option<Operation>,
}

/// The keys of a job whose history their shards have discarded.
struct LostHistory {
    ranges: Vec<KeyRange>,
    /// Names no key, because users who may not read the job's keys see it.
    cause: String,
}

impl Controller {
    /// Returns the record of a new job, without its ID. `user` is `None` for a member.
    pub fn plan_job(
        &self,
        cluster: &ClusterMetadata,
        request: &JobRequest,
        user: Option<&str>,
    ) -> Result<DataJob, AdminError> {
        let kind = request.kind.as_ref().ok_or_else(|| AdminError::Invalid(UNKNOWN_REQUEST.to_owned()))?;
        if request.encoded_len() > JOB_REQUEST_MAX_BYTES {
            return Err(AdminError::Invalid(format!(
                "the request of a job has at most {JOB_REQUEST_MAX_BYTES} bytes"
            )));
        }
        check_choice(request)?;
        let Scope { range, verbs, operation } = self.scope_of(cluster, kind)?;
        let started_at = self.clock.now().max(cluster.map.version()).0;
        let mut job = DataJob {
            user: user.unwrap_or_default().to_owned(),
            request: Some(request.clone()),
            range: Some(Range::new(&range)),
            spans: vec![Range::new(&range)],
            verbs: verbs.iter().map(Verb::to_string).collect(),
            subject: subject_of(kind),
            started_at,
            history_since: started_at,
            undo_window_ms: self.clock.pending_step().extend(cluster.settings.data_undo_window_ms),
            records_deletes: cluster.map.cluster_version() >= DELETE_RECORDS_SINCE,
            ..DataJob::default()
        };
        grants(&cluster.access, user, &job.needs()).map_err(|refusal| refused(user, &refusal))?;
        if let Some(operation) = operation {
            divide(cluster, operation, &mut job).map_err(|refusal| refused(user, &refusal))?;
        }
        match kind {
            JobKind::Undo(undo) => self.plan_undo(cluster, *undo, &mut job)?,
            JobKind::RestoreBackup(restore) => {
                job.freezes = restore.freeze;
                job.give_up_undo("a restore from a backup keeps no history");
            }
            JobKind::RestoreHistory(restore) => {
                job.freezes = restore.freeze;
                job.history_since = restore.at.min(started_at);
            }
            JobKind::DropGraph(_) => job.freezes = true,
            _ => {}
        }
        if request.no_undo && job.undoes().is_none() {
            job.give_up_undo("it ran with --no-undo");
        } else if job.undo_window_ms == 0 {
            job.give_up_undo("the setting data_undo_window_ms was 0");
        }
        job.is_frozen = job.freezes;
        job.is_acknowledged = request.detach;
        Ok(job)
    }

    fn scope_of(&self, cluster: &ClusterMetadata, kind: &JobKind) -> Result<Scope, AdminError> {
        use Verb::{Config, Read, Write};
        let scope = |range, verbs: &[Verb], operation| Scope { range, verbs: verbs.to_vec(), operation };
        let schema = |name: &str| {
            let found = cluster.schemas.iter().find(|stored| stored.record.name == name);
            found.ok_or_else(|| AdminError::NotFound(format!("there is no schema named {name}")))
        };
        Ok(match kind {
            JobKind::Delete(range) => scope(parse(Some(range))?, &[Write], Some(Operation::Delete)),
            JobKind::Migrate(migrate) => {
                scope(schema(&migrate.name)?.range(), &[Config, Read, Write], Some(Operation::Migrate))
            }
            JobKind::ApplySchema(apply) => {
                let next = next_version(cluster, apply)?;
                scope(next.range(), if next.has_work_left() { &[Config, Read] } else { &[Config] }, None)
            }
            JobKind::DropSchema(name) => scope(schema(name)?.range(), &[Config, Read], None),
            JobKind::DropGraph(prefix) => {
                let is_graph =
                    |it: &&StoredSchema| it.record.prefix == prefix.as_bytes() && it.schema.graph().is_some();
                let missing =
                    || AdminError::NotFound(format!("there is no graph at {}", prefix.escape_debug()));
                scope(
                    cluster.schemas.iter().find(is_graph).ok_or_else(missing)?.range(),
                    &[Config, Read, Write],
                    None,
                )
            }
            JobKind::DropView(name) => {
                let view = self.views()?.into_iter().find(|view| view.name == *name);
                let target = view.and_then(|view| prefix_range(view.target.as_bytes()).ok());
                let target =
                    target.ok_or_else(|| AdminError::NotFound("there is no such view".to_owned()))?;
                scope(target, &[Read, Write], None)
            }
            JobKind::RestoreHistory(restore) => {
                let needs_config = restore.freeze || restore.replace_definitions;
                let verbs: &[Verb] = if needs_config { &[Config, Read, Write] } else { &[Read, Write] };
                scope(parse(restore.range.as_ref())?, verbs, Some(Operation::Restore))
            }
            JobKind::RestoreBackup(restore) => {
                let verbs: &[Verb] = if restore.freeze { &[Config, Read, Write] } else { &[Write] };
                scope(parse(restore.range.as_ref())?, verbs, Some(Operation::Restore))
            }
            JobKind::Undo(undo) => {
                let target = find_job(cluster, undo.job)?;
                // The undo of a restore removes the definitions that the restore has created.
                let has_defined = target.has_defined && !matches!(target.kind(), Some(JobKind::DropView(_)));
                let verbs =
                    target.needs().into_iter().map(|need| need.verb).chain(has_defined.then_some(Config));
                Scope { range: target.keys(), verbs: verbs.collect(), operation: None }
            }
        })
    }

    fn plan_undo(&self, cluster: &ClusterMetadata, undo: Undo, job: &mut DataJob) -> Result<(), AdminError> {
        let id = undo.job;
        let mut target = DataJob::clone(find_job(cluster, id)?);
        let lost = LostHistory::of(cluster, &self.watermarks(), &target);
        lost.iter().for_each(|lost| lost.note_in(&mut target));
        target
            .check_undo(self.clock.peek().ms())
            .map_err(|refusal| AdminError::Invalid(refusal.to_string()))?;
        let choice = job.choice();
        let is_partial = !choice.ranges.is_empty();
        let obstacle = if target.has_kept_keys && !choice.is_per_key() {
            Some("is undone already; only a conflict policy reverts the keys that were kept")
        } else if target.is_unfinished() && is_partial {
            Some("is unfinished, and a cancellation has no key selection")
        } else if target.is_active() && choice.dry_run {
            Some("is running, and a dry run does not pause it")
        } else if is_partial && target.has_defined && !target.has_kept_keys {
            Some("has changed definitions, so its first undo must cover all its keys")
        } else if target.may_miss_deletes() && !(undo.overwrite || choice.is_per_key()) {
            Some(
                "precedes cluster version 6, so a key would return even if a client has deleted it again; \
                 --on-conflict keep accepts that",
            )
        } else {
            None
        };
        if let Some(obstacle) = obstacle {
            return Err(AdminError::Invalid(format!("job {id} {obstacle}")));
        }
        let mut spans: Vec<KeyRange> =
            target.key_spans().iter().flat_map(|span| choice.spans(span)).collect();
        if let Some(lost) = lost {
            let intact = subtract(spans.clone(), &lost.ranges);
            if intact != spans && (intact.is_empty() || !choice.is_per_key()) {
                let rest = if intact.is_empty() {
                    ""
                } else {
                    "; job undo with --on-conflict keep reverts the other keys"
                };
                return Err(AdminError::Invalid(format!(
                    "job {id} cannot be undone: {}{rest}",
                    lost.describe()
                )));
            }
            job.warnings.push(lost.describe());
            spans = intact;
        }
        job.spans = spans.iter().map(Range::new).collect();
        job.freezes = target.freezes && !choice.dry_run;
        job.history_since = target.started_at;
        // The undo of an earlier job needs these receipts for as long as those of the target.
        job.undo_window_ms = target.undo_window_ms;
        "it is an undo; run the original command again instead".clone_into(&mut job.undo_obstacle);
        Ok(())
    }

    /// Marks the jobs whose history a shard has discarded, as far as the reports of the nodes show.
    pub(crate) fn note_lost_history(&self, cluster: &ClusterMetadata, jobs: &mut [DataJob]) {
        let watermarks = self.watermarks();
        let now_ms = self.clock.peek().ms();
        for job in jobs.iter_mut().filter(|job| job.check_undo(now_ms).is_ok()) {
            LostHistory::of(cluster, &watermarks, job).iter().for_each(|lost| lost.note_in(job));
        }
    }

    pub(crate) fn watermarks(&self) -> BTreeMap<ShardId, Timestamp> {
        let statuses =
            self.metadata.leader_term().map(|term| self.reports.statuses(term)).unwrap_or_default();
        leaders(&statuses).into_iter().map(|(shard, it)| (shard, Timestamp(it.status.watermark))).collect()
    }

    /// Estimates the keys of a flush or of a graph from the reports of their shards, which can also hold other keys.
    /// Returns 0 for other jobs: they count their keys, or their user may not know of the neighboring ones.
    pub(crate) fn estimate_keys(&self, cluster: &ClusterMetadata, job: &DataJob) -> u64 {
        let is_counted = job.request.as_ref().is_some_and(|request| request.expected_keys > 0);
        let is_flush = job.is_deletion() && job.keys().start.name().is_empty();
        let needs_estimate = !is_counted && (is_flush || matches!(job.kind(), Some(JobKind::DropGraph(_))));
        let Some(term) = self.metadata.leader_term().filter(|_| needs_estimate) else { return 0 };
        let statuses = self.reports.last(term);
        let leaders = leaders(&statuses);
        let spans = job.key_spans();
        let shards: BTreeSet<ShardId> =
            spans.iter().flat_map(|span| cluster.map.shards_in(span)).map(|shard| shard.id).collect();
        shards.iter().filter_map(|shard| leaders.get(shard)).map(|leader| leader.status.keys).sum()
    }
}

impl LostHistory {
    fn of(
        cluster: &ClusterMetadata,
        watermarks: &BTreeMap<ShardId, Timestamp>,
        job: &DataJob,
    ) -> Option<Self> {
        let started_at = Timestamp(job.started_at);
        let is_lost = |shard: ShardId| watermarks.get(&shard).is_some_and(|it| *it > started_at);
        let mut shards = Vec::new();
        let mut ranges = Vec::new();
        for span in job.key_spans() {
            for shard in cluster.map.shards_in(&span).filter(|shard| is_lost(shard.id)) {
                let KeyRange { start, end } = shard.range.intersection(&span);
                // A collection cannot return without its pages.
                ranges.push(KeyRange::new(start.owner_of_page().map_or(start, |(owner, _)| owner), end));
                shards.push(shard.id);
            }
        }
        // Every undo reads the old definitions.
        if is_lost(ShardId::META) {
            ranges = job.key_spans();
            shards = vec![ShardId::META];
        }
        let shard = shards.first()?;
        let cause = match cluster.recovered_at > started_at {
            true => format!("a recovery has discarded the history of shard {shard}"),
            false => format!("shard {shard} has exceeded the limit of its held history"),
        };
        Some(LostHistory { ranges, cause })
    }

    /// Ends the job's undo window, unless its other keys can return by themselves.
    fn note_in(&self, job: &mut DataJob) {
        let is_indivisible = job.is_unfinished() || job.has_defined && !job.has_kept_keys;
        match is_indivisible || subtract(job.key_spans(), &self.ranges).is_empty() {
            true => job.give_up_undo(&self.cause),
            false => job.warnings.push(self.describe()),
        }
    }

    fn describe(&self) -> String {
        format!("{}, so only a backup has the old keys of {}", self.cause, range_arguments(&self.ranges))
    }
}

pub(crate) fn find_job(cluster: &ClusterMetadata, id: u64) -> Result<&DataJob, AdminError> {
    let found = cluster.data_jobs.get(id).map(|job| &**job);
    found.ok_or_else(|| AdminError::NotFound(format!("there is no job {id}")))
}

pub(crate) fn refused(user: Option<&str>, refusal: &Refusal) -> AdminError {
    match refusal {
        Refusal::Permission(need) => {
            let name = user.filter(|name| !name.is_empty()).unwrap_or("nobody");
            AdminError::Forbidden(format!("{name} lacks the permission `{need}`, which the job needs"))
        }
        Refusal::Span { .. } => AdminError::Invalid(refusal.to_string()),
    }
}

/// Refuses a choice that a worker would ignore.
fn check_choice(request: &JobRequest) -> Result<(), AdminError> {
    let Some(choice) = &request.choice else { return Ok(()) };
    let is_known = match request.kind {
        Some(JobKind::Undo(_)) => true,
        Some(JobKind::RestoreHistory(_) | JobKind::RestoreBackup(_)) => !choice.dry_run,
        _ => false,
    };
    if !is_known {
        return Err(AdminError::Invalid(UNKNOWN_REQUEST.to_owned()));
    }
    choice.ranges.iter().try_for_each(|range| parse(Some(range)).map(drop))
}

fn subject_of(kind: &JobKind) -> String {
    match kind {
        JobKind::Migrate(migrate) => migrate.name.clone(),
        JobKind::ApplySchema(apply) => {
            Schema::parse(&apply.text).map(|schema| schema.name).unwrap_or_default()
        }
        JobKind::DropSchema(name) | JobKind::DropView(name) => name.clone(),
        _ => String::new(),
    }
}

fn parse(range: Option<&Range>) -> Result<KeyRange, AdminError> {
    let parsed = range.and_then(|range| range.parse().ok());
    parsed.ok_or_else(|| AdminError::Invalid("a job needs a range of user keys that is not empty".to_owned()))
}

fn next_version(cluster: &ClusterMetadata, apply: &ApplySchema) -> Result<StoredSchema, AdminError> {
    let schema = Schema::parse(&apply.text).map_err(|error| AdminError::Invalid(error.to_string()))?;
    let previous = cluster.schemas.iter().find(|stored| stored.record.name == schema.name);
    Ok(StoredSchema::successor(previous, schema, &apply.text, cluster.fences.number() + 1))
}

/// Narrows the job's spans to those that it changes, and names the others.
fn divide(cluster: &ClusterMetadata, operation: Operation, job: &mut DataJob) -> Result<(), Refusal> {
    let catalog = Catalog {
        classes: cluster.map.classes().clone(),
        guards: cluster.fences.guards().cloned().collect(),
    };
    let plan = bulk::plan(&bulk::Request::new(operation, job.keys(), &[]), &catalog, &Default::default())?;
    // A freeze would also keep the holders of these locks from renewing them.
    let locks = lock::spared_by(&job.choice(), &job.keys()).filter(|_| operation == Operation::Restore);
    job.spans.clear();
    for span in &plan.spans {
        match (span.action, span.kind) {
            (_, Kind::Memory) => job.memory.push(Range::new(&span.range)),
            (Action::Skip, _) if operation == Operation::Delete => job.warnings.push(span.skipped()),
            _ => {
                job.spans.extend(subtract(vec![span.range.clone()], locks.as_slice()).iter().map(Range::new))
            }
        }
    }
    Ok(())
}
