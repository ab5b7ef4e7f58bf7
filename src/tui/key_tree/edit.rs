//! The edit of a value. The user's text is written only after a confirmation, and is kept until it is saved or the
//! user discards it.

use bytes::Bytes;
use serde_json::value::RawValue;

use super::requests::{SaveOutcome, SaveRequest};
use crate::component::Reaction;
use nodenomad_view::escape;

/// How many bytes of the same line a difference shows on each side.
const CONTEXT_BYTES: usize = 24;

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
    /// The text awaits a confirmation, for this reason.
    Unsaved(String),
}

impl Draft {
    pub fn new(key: Bytes, value: Bytes) -> Draft {
        Draft {
            request: SaveRequest { key, expected: Some(value.clone()), text: value },
            stage: Stage::Unchanged,
        }
    }

    /// Takes the editor's result. This never writes.
    pub fn edited(&mut self, text: &[u8]) -> Reaction {
        let newline = if self.request.text.ends_with(b"\r") { "\n" } else { "\r\n" };
        let trimmed = text.strip_suffix(newline.as_bytes()).or(text.strip_suffix(b"\n"));
        // Most editors add a final newline.
        let text = trimmed.filter(|_| !self.request.text.ends_with(b"\n")).unwrap_or(text);
        if self.request.text == text {
            return Reaction::Note("the text is unchanged; nothing was written".to_owned());
        }
        let is_json = |text: &[u8]| serde_json::from_slice::<&RawValue>(text).map(drop);
        let was_json = matches!(self.stored().first(), Some(b'{' | b'[')) && is_json(self.stored()).is_ok();
        self.stage = Stage::Unsaved(match is_json(text) {
            Err(error) if was_json => format!("the value is no longer valid JSON: {error}"),
            _ => "the change needs your confirmation".to_owned(),
        });
        self.request.text = Bytes::copy_from_slice(text);
        Reaction::Handled
    }

    fn stored(&self) -> &[u8] {
        self.request.expected.as_deref().unwrap_or_default()
    }

    /// Returns the escaped lines of the stored value and of the text, from the first difference to the last.
    pub fn difference(&self) -> [Vec<String>; 2] {
        let (old, new) = (self.stored(), &self.request.text[..]);
        let head = old.iter().zip(new).take_while(|(a, b)| a == b).count();
        let tail = old[head..].iter().rev().zip(new[head..].iter().rev()).take_while(|(a, b)| a == b).count();
        [old, new].map(|text| {
            let is_inside_character = |at: usize| text.get(at).is_some_and(|byte| byte & 0xc0 == 0x80);
            let (mut start, mut end) = (head, text.len() - tail);
            let has_more_before = |at: usize| at > 0 && text[at - 1] != b'\n';
            while has_more_before(start) && (head - start < CONTEXT_BYTES || is_inside_character(start)) {
                start -= 1;
            }
            let has_more_after = |at: usize| text.get(at).is_some_and(|byte| *byte != b'\n');
            while has_more_after(end) && (end + tail < text.len() + CONTEXT_BYTES || is_inside_character(end))
            {
                end += 1;
            }
            let [before, after] =
                [has_more_before(start), has_more_after(end)].map(|more| if more { "…" } else { "" });
            let shown = [before.as_bytes(), &text[start..end], after.as_bytes()].concat();
            shown.split(|byte| *byte == b'\n').map(|line| escape::value(line).replace('\t', "\\t")).collect()
        })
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

#[cfg(test)]
mod tests {
    use super::*;

    fn edited(old: &str, new: &str) -> Draft {
        let mut draft = Draft::new("k".into(), old.to_owned().into());
        draft.edited(new.as_bytes());
        draft
    }

    #[test]
    fn an_edit_awaits_a_confirmation_and_warns_of_broken_json() {
        for (old, new, expected) in [
            (r#"{"on":true}"#, r#"{"on":false}"#, "confirmation"),
            ("[draft", "[final", "confirmation"),
            (r#"{"on":true}"#, r#"{"on":false,,"#, "no longer valid JSON"),
        ] {
            assert!(matches!(edited(old, new).stage, Stage::Unsaved(why) if why.contains(expected)), "{new}");
        }
    }

    #[test]
    fn the_difference_has_the_changed_lines_as_text() {
        let (long, context) = ("€".repeat(100), "€".repeat(8));
        for (old, new, expected) in [
            ("a\nb=1\nc", "a\nb=2\nd\nc", ["b=1", "b=2|d"]),
            ("aa", "aaa", ["aa", "aaa"]),
            ("é", "è\x1b[2J\t", ["é", r"è\x1b[2J\t"]),
            (
                format!("{long}:1:{long}").as_str(),
                format!("{long}:2:{long}").as_str(),
                [format!("…{context}:1:{context}…").as_str(), format!("…{context}:2:{context}…").as_str()],
            ),
        ] {
            assert_eq!(edited(old, new).difference().map(|lines| lines.join("|")), expected);
        }
    }
}
