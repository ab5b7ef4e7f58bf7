//! A watch of all databases that reports which keys change, but not their values.
//!
//! The watch has the node's privileges, so a gateway must check a caller's permission before it reveals a key's name.
//! Keys of the memory tier are not reported.

use futures_util::{FutureExt, StreamExt};
use nodenomad_client::{Change, Client, Error, Watch};
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::feed::ChangeKind;
use nodenomad_model::data::key::{Key, KeyRange};

/// The number of changes from which a batch takes no further transaction.
const BATCH_CHANGES: usize = 1024;

/// Reports every change once, in timestamp order.
pub struct KeyWatch {
    watch: Watch,
    /// An error that follows the batch that was returned last.
    error: Option<Error>,
}

/// A write, deletion or expiration of one key.
pub struct KeyChange(Change);

impl KeyWatch {
    pub(super) async fn start(client: &Client, after: Option<Timestamp>) -> Result<KeyWatch, Error> {
        Ok(KeyWatch { watch: client.watch(KeyRange::user().without_hidden(), after).await?, error: None })
    }

    /// Waits for changes, and returns those that have arrived. Cancelling the call loses none.
    ///
    /// # Errors
    /// After a [retryable](Error::retryable) error, the watch continues without a gap. Any other error ends it.
    pub async fn next(&mut self) -> Result<Vec<KeyChange>, Error> {
        if let Some(error) = self.error.take() {
            return Err(error);
        }
        let Some(first) = self.watch.next().await else { return std::future::pending().await };
        let mut changes = first?.changes;
        while changes.len() < BATCH_CHANGES && self.error.is_none() {
            match self.watch.next().now_or_never().flatten() {
                Some(Ok(set)) => changes.extend(set.changes),
                Some(Err(error)) => self.error = Some(error),
                None => break,
            }
        }
        Ok(changes.into_iter().map(KeyChange).collect())
    }
}

impl KeyChange {
    pub fn key(&self) -> &Key {
        &self.0.key
    }

    pub fn is_expiration(&self) -> bool {
        self.0.kind == ChangeKind::Expired
    }

    /// Whether the change stored exactly this string.
    pub fn stored(&self, string: &[u8]) -> bool {
        matches!(&self.0.kind, ChangeKind::Put { value, .. } if value == string)
    }
}
