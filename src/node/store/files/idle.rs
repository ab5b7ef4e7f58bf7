//! Closes the redb file of an idle store to release its memory.
//!
//! Sorted runs are read without that file, so only the next commit waits for it to be reopened. The caller decides when
//! to close the file, and a reopened file stays open until the next such call.

use crate::error::StoreError;
use crate::handle::Store;

impl Store {
    /// Closes the file until it is needed again, if `is_unused` returns true under the writer lock.
    ///
    /// # Errors
    /// `Closed` if the store is closed, or `Failed` if an earlier write failed.
    pub async fn close_if_idle(
        &self,
        is_unused: impl Fn() -> bool + Send + 'static,
    ) -> Result<(), StoreError> {
        if !self.is_file_complete() {
            return Ok(());
        }
        let mut writer = self.shared.writer.clone().lock_owned().await;
        self.shared.check_usable()?;
        if writer.engine.as_ref().is_none_or(|engine| !engine.is_open()) {
            return Ok(());
        }
        let close = move || {
            if let Some(engine) = writer.engine.as_mut().filter(|_| is_unused()) {
                engine.close();
            }
        };
        self.shared.exec.blocking(close).await;
        Ok(())
    }
}
