//! Prints the outcome of an administrative operation, and converts its error.

use serde::Serialize;

use crate::output::exit::Exit;
use crate::output::failure::{self, Failure};
use crate::output::ui::Ui;
use nodenomad_admin::{Error, ErrorKind, Outcome};
use nodenomad_view::escape;

impl Ui {
    /// Prints the warnings, and returns the result.
    pub fn warned<T>(&self, outcome: Outcome<T>) -> T {
        self.warn_all(&outcome.warnings);
        outcome.result
    }

    /// Prints the summary as a note and then the warnings, and returns the result.
    pub fn report<T>(&self, outcome: Outcome<T>) -> T {
        self.note(&outcome.summary);
        self.warned(outcome)
    }

    /// Prints the warnings, and then the summary as the command's result, or `json` or `raw` if one is requested.
    pub fn summarize<T>(
        &self,
        outcome: &Outcome<T>,
        json: &impl Serialize,
        raw: String,
    ) -> Result<(), Failure> {
        self.warn_all(&outcome.warnings);
        self.show(json, || outcome.summary.clone(), || raw)
    }

    pub fn warn_all(&self, warnings: &[String]) {
        warnings.iter().for_each(|warning| self.warn(&escape::value(warning.as_bytes())));
    }
}

impl From<Error> for Failure {
    fn from(Error { kind, what, because, hint }: Error) -> Failure {
        let is_denied =
            matches!(&kind, ErrorKind::Cluster { error, request: Some(_) } if failure::is_denial(error));
        let failure = match kind {
            ErrorKind::Cluster { error, .. } => Failure::from_client(what, &error),
            ErrorKind::Missing | ErrorKind::Refused => Failure::new(Exit::No, what),
            ErrorKind::Invalid => Failure::usage(what),
            ErrorKind::NotReady | ErrorKind::Taken => Failure::new(Exit::Conflict, what),
            ErrorKind::Unknown => Failure::new(Exit::Unknown, what),
            ErrorKind::Internal => Failure::new(Exit::Bug, what),
        };
        // The operation's hint is for a refusal, and does not help to reach the cluster or to get a permission.
        let hint = hint.filter(|_| failure.exit != Exit::Unreachable && !is_denied);
        hint.into_iter().fold(because.into_iter().fold(failure, Failure::because), Failure::hint)
    }
}
