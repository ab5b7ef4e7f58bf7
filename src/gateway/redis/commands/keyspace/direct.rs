//! Runs code that is not a command on the keys of a transaction. The import writes and compares values in this way.

use nodenomad_client::Error;
use nodenomad_resp::reply::Reply;

use super::Keyspace;
use crate::collections::view::{AttemptError, CommandError, WriteBuffer, attempt};

impl Keyspace {
    /// Like [`Keyspace::run_collection_command`]: `work` restarts whenever it needs rows that are not in memory. The
    /// inner error is the text of a refusal.
    pub(crate) async fn run_direct<T>(
        &mut self,
        work: impl Fn(&mut WriteBuffer) -> Result<T, CommandError>,
    ) -> Result<Result<T, String>, Error> {
        self.now_ms().await?;
        self.is_removing = false;
        loop {
            let mut output = None;
            let result = attempt(self, |keys| {
                output = Some(work(keys)?);
                Ok(Reply::OK)
            });
            self.cache_hits.get_mut().clear();
            let missing = match result {
                Ok(Reply::Error(text)) => return Ok(Err(text)),
                Ok(reply) => {
                    self.check_limits(&reply)?;
                    return Ok(output.ok_or_else(|| format!("{reply:?}")));
                }
                Err(AttemptError::Missing(missing)) => missing,
                Err(damaged) => return Ok(Err(damaged.to_string())),
            };
            let keys = missing.iter().map(|missing| self.key_of(missing)).collect::<Result<Vec<_>, _>>()?;
            if keys.iter().all(|key| self.found.contains_key(key)) {
                return Ok(Err(AttemptError::Damaged("a page is missing").to_string()));
            }
            self.read(keys).await?;
        }
    }
}
