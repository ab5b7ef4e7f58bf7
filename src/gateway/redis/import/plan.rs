//! The checks that precede the first write of a single copy. A dry run makes the same checks.
//!
//! A copy is refused if it would replace different values, or if the source has more or newer data than the copy would
//! take. The source is read for these checks only if it is a file, or if the cluster has keys that it could affect.

use nodenomad_client::Error;
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::KeyRange;
use nodenomad_model::jobs::data_job::wire::Range;
use nodenomad_model::jobs::data_job::{JobKind, JobRequest};

use super::error::ImportError;
use super::piece::{Found, Tally};
use super::server::Primary;
use super::source::Source;
use super::target::{Import, ImportOptions};
use super::verify::{Surplus, Verifier};

/// A copy that has passed its checks.
#[derive(Default)]
pub struct Plan {
    /// Counts the keys only if the checks have read them.
    pub tally: Tally,
    /// The keys that the copy will delete, and (below) the names of the libraries.
    pub missing: Surplus,
    pub missing_libraries: Vec<String>,
    /// Some of the missing keys are left to [`Import::deletion_job`].
    pub needs_job: bool,
}

impl Import {
    /// Checks a copy, and writes nothing. With `reads_all`, the plan has a complete tally.
    pub async fn plan(
        &self,
        source: &Source,
        reads_all: bool,
        progress: &mut dyn FnMut(u64),
    ) -> Result<Plan, ImportError> {
        let ImportOptions { overwrites, deletes_missing, skips_undo, .. } = self.options;
        match self.checkpoint().await {
            Ok(found) if found.exists() => return Err(ImportError::Unfinished(found.source)),
            Ok(_) | Err(Error::Forbidden(_)) => {}
            Err(error) => return Err(error.into()),
        }
        let mut plan = Plan::default();
        if (deletes_missing || !overwrites) && self.may_have_keys().await? {
            let mut verifier = Verifier::for_copy(self);
            verifier.compare(source, progress).await?;
            if verifier.result.differing > 0 && !overwrites {
                let (count, keys) = (verifier.result.differing, verifier.result.differences);
                return Err(ImportError::KeysDiffer { count, keys });
            }
            if deletes_missing {
                self.check_not_blank(source, &verifier.result.tally).await?;
                plan.missing = verifier.find_surplus_keys().await?;
            }
            plan.tally = verifier.result.tally;
        } else if let (Source::Server(server), false) = (source, reads_all) {
            plan.tally = self.survey(&mut server.primaries().await?).await?;
        } else {
            plan.tally = self.tally(source, progress).await?;
        }
        plan.missing_libraries = self.check_libraries(&plan.tally.libraries).await?;
        plan.missing_libraries.retain(|_| deletes_missing);
        plan.needs_job = plan.missing.keys > plan.missing.without_history && !skips_undo;
        if plan.needs_job {
            self.check_deletion_job().await?;
        }
        Ok(plan)
    }

    /// The job that deletes the keys which this run has not rewritten, and its [`JobRequest::written_until`].
    pub fn deletion_job(&self) -> (JobKind, Timestamp) {
        let range = self.scope.database.map_or(KeyRange::user().without_hidden(), |it| it.range());
        (JobKind::Delete(Range::new(&range)), self.started_at)
    }

    async fn check_deletion_job(&self) -> Result<(), ImportError> {
        // An older meta leader would ignore the timestamp, and delete the imported keys too.
        if !self.client.has_version(JobRequest::WRITTEN_UNTIL_SINCE).await? {
            return Err(ImportError::NoUndo("the job needs cluster version 6".to_owned()));
        }
        let (kind, until) = self.deletion_job();
        let request = JobRequest { kind: Some(kind), written_until: until.0, ..JobRequest::default() };
        match self.client.plan_job(&request).await {
            Ok(planned) if planned.job.undo_obstacle.is_empty() => Ok(()),
            Ok(planned) => Err(ImportError::NoUndo(planned.job.undo_obstacle)),
            Err(Error::Invalid(cause)) => Err(ImportError::NoUndo(cause.to_string())),
            Err(error) => Err(error.into()),
        }
    }

    /// A user who cannot list the databases may still be allowed to read the keys of the source.
    async fn may_have_keys(&self) -> Result<bool, Error> {
        match self.has_keys().await {
            Err(Error::Forbidden(_)) => Ok(true),
            found => found,
        }
    }

    /// Reads and checks the whole source.
    async fn tally(&self, source: &Source, progress: &mut dyn FnMut(u64)) -> Result<Tally, ImportError> {
        let mut tally = Tally::default();
        let count = async |batch: Vec<Found>| {
            batch.iter().for_each(|found| tally.add(found));
            progress(tally.keys);
            Ok::<_, ImportError>(())
        };
        self.read(source, count).await?;
        self.check_complete(&tally).map(|()| tally)
    }

    /// Reads and checks what a server has apart from its keys.
    pub(super) async fn survey(&self, primaries: &mut [Primary]) -> Result<Tally, ImportError> {
        let mut tally = Tally::default();
        for primary in primaries {
            primary.survey(self.scope).await?.1.iter().for_each(|found| tally.add(found));
        }
        self.check_complete(&tally).map(|()| tally)
    }

    /// Fails if the source may have lost its data, so that its emptiness must not delete the cluster's keys.
    pub(super) async fn check_not_blank(&self, source: &Source, tally: &Tally) -> Result<(), ImportError> {
        if tally.keys == 0 && !source.has_been_written().await? {
            return Err(ImportError::EmptySource);
        }
        Ok(())
    }
}
