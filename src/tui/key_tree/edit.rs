//! The edit of a value. The user's text is kept until it is saved or the user discards it.

use bytes::Bytes;

use super::requests::{SaveOutcome, SaveRequest};
use crate::component::Reaction;
use nodenomad_view::escape;

#[derive(Clone, Debug)]
pub(super) struct Draft {
    pub request: SaveRequest,
    pub stage: Stage,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Stage {
    /// The text is still the stored value.
    Unchanged,
    Saving,
    /// The write has failed for this reason.
    Unsaved(String),
}

impl Draft {
    pub fn new(key: Bytes, value: Bytes) -> Draft {
        Draft {
            request: SaveRequest { key, expected: Some(value.clone()), text: value },
            stage: Stage::Unchanged,
        }
    }

    /// Takes the editor's result. Leaving the editor without a change never writes.
    pub fn edited(&mut self, text: &[u8]) -> Reaction {
        let newline = if self.request.text.ends_with(b"\r") { "\n" } else { "\r\n" };
        let trimmed = text.strip_suffix(newline.as_bytes()).or(text.strip_suffix(b"\n"));
        // Most editors add a final newline.
        let text = trimmed.filter(|_| !self.request.text.ends_with(b"\n")).unwrap_or(text);
        if self.request.text == text {
            return Reaction::Note("the text is unchanged; nothing was written".to_owned());
        }
        self.request.text = Bytes::copy_from_slice(text);
        self.stage = Stage::Saving;
        Reaction::Handled
    }

    pub fn finish(&mut self, outcome: SaveOutcome) -> Reaction {
        let reason = match outcome {
            SaveOutcome::Saved => {
                self.stage = Stage::Unchanged;
                return Reaction::Note(format!("saved {}", escape::short(&self.request.key, 60)));
            }
            SaveOutcome::Conflict(found) => {
                let change = if found.is_some() { "was changed" } else { "expired or was deleted" };
                self.request.expected = found;
                format!("the key {change} during your edit")
            }
            SaveOutcome::Failed(message) => message,
        };
        self.stage = Stage::Unsaved(reason);
        Reaction::Handled
    }
}
