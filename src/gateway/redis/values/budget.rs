//! Bounds the work of commands that can turn a short request into much more data, by repeating a key, expanding
//! a pattern or decompressing a payload.

use crate::collections::view::CommandError;

/// The maximum size of the strings that one command processes.
pub const PROCESSED_MAX_BYTES: usize = 64 << 20;
/// Each string counts this much in addition to its length.
pub const STRING_OVERHEAD_BYTES: usize = 32;

/// The bytes that a command has processed so far.
#[derive(Default)]
pub(crate) struct Budget(usize);

impl Budget {
    /// Accounts for one string, before it is allocated.
    pub fn charge(&mut self, bytes: usize) -> Result<(), CommandError> {
        self.0 = self.0.saturating_add(bytes).saturating_add(STRING_OVERHEAD_BYTES);
        if self.0 > PROCESSED_MAX_BYTES {
            return Err(CommandError::reject(format!(
                "ERR the command would process more than {PROCESSED_MAX_BYTES} bytes; nothing was changed"
            )));
        }
        Ok(())
    }
}
