//! Keeps long work out of a *trial*: an execution that may be cancelled, rolled back and repeated.
//!
//! The copy of a paged collection and a deferred removal keep none of the pages that they read. So each repetition would
//! cost as much as the first, and would leave its staged pages behind as garbage.

use super::Keyspace;
use nodenomad_client::{Cause, Error};

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Trial {
    Off,
    On,
    Refused,
}

impl Keyspace {
    /// Makes commands fail before they begin long work.
    pub fn begin_trial(&mut self) {
        self.trial = Trial::On;
    }

    /// Returns whether a command has failed for that reason. The caller must then roll back, and run without a trial.
    pub fn end_trial(&mut self) -> bool {
        std::mem::replace(&mut self.trial, Trial::Off) == Trial::Refused
    }

    pub(super) fn begin_long_work(&mut self) -> Result<(), Error> {
        if self.trial == Trial::Off {
            return Ok(());
        }
        self.trial = Trial::Refused;
        Err(Error::Internal(Cause::Abandoned))
    }
}
