//! Transactions of a connection that may contain scripts. A script's messages are published after the commit.

use super::failures::failed;
use super::reply::Reply;
use super::script::Scripts;
use super::session::Session;
use super::together::{Answers, Job};

impl Session {
    /// Does commands about keys, and scripts among them, at one moment.
    ///
    /// # Errors
    ///
    /// What is answered if nothing was done.
    pub(super) async fn together(&self, job: Job) -> Result<Answers, Reply> {
        let scripts = Scripts::plan(&self.door.interpreters, &self.caller, &job.commands).await;
        let Some(scripts) = scripts.map_err(|error| failed(&error))? else {
            return self.door.turns.take(job).await.map_err(|error| failed(&error));
        };
        let job = Job { scripts: Some(scripts.clone()), ..job };
        let mut answers = self.door.turns.take(job.clone()).await;
        if answers.is_ok() && scripts.must_read_again() {
            drop(answers);
            answers = self.door.turns.take(job).await;
        }
        let answers = answers.map_err(|error| scripts.stopped().unwrap_or_else(|| failed(&error)))?;
        if let Answers::Done(_) = answers {
            for (channel, message) in scripts.published() {
                // A permission that was revoked since the script ran drops the message, and is audited.
                let _ = self.caller.publish(channel, message).await;
            }
        }
        Ok(answers)
    }
}
