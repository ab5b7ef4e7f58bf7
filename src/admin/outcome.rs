//! What an operation has done, or what its dry run would do.

use nodenomad_view::jobs::JobView;

#[derive(Debug, Default)]
pub struct Outcome<T = ()> {
    /// One sentence for people.
    pub summary: String,
    /// What gets worse, and other consequences that a user might not expect.
    pub warnings: Vec<String>,
    pub result: T,
    /// The data job that has done the work, or that goes on with it.
    pub job: Option<Box<JobView>>,
}

impl<T> Outcome<T> {
    pub(crate) fn new(summary: impl Into<String>, result: T) -> Outcome<T> {
        Outcome { summary: summary.into(), warnings: Vec::new(), result, job: None }
    }

    /// Replaces the summary and the result, and keeps the warnings and the job.
    pub(crate) fn with<U>(self, summary: impl Into<String>, result: U) -> Outcome<U> {
        Outcome { summary: summary.into(), warnings: self.warnings, result, job: self.job }
    }

    /// Like [`Outcome::with`], but a job that is still running keeps its own summary.
    pub(crate) fn finished<U>(self, summary: String, result: U) -> Outcome<U> {
        let is_detached = self.job.as_ref().is_some_and(|job| job.is_unfinished());
        let summary = if is_detached { self.summary.clone() } else { summary };
        self.with(summary, result)
    }

    pub(crate) fn warn(mut self, warnings: impl IntoIterator<Item = String>) -> Outcome<T> {
        self.warnings.extend(warnings);
        self
    }

    /// Removes the warnings that the user has already seen before a prompt.
    pub fn except(mut self, seen: &[String]) -> Outcome<T> {
        self.warnings.retain(|warning| !seen.contains(warning));
        self
    }
}
