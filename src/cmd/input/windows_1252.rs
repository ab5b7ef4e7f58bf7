//! Windows-1252, in which spreadsheets in Western Europe and the Americas save CSV files.
//!
//! Almost any bytes are valid in this encoding, so it can only be assumed. [`Detector`] assumes it for a file in which no
//! line has UTF-8 beyond ASCII, and in which other characters stand between ASCII letters, as in Western languages.

use crate::output::failure::Failure;

/// The characters of the bytes 0x80 to 0x9f. Each other byte is its own code point.
const SPECIAL: &str = "€\u{fffd}‚ƒ„…†‡ˆ‰Š‹Œ\u{fffd}Ž\u{fffd}\u{fffd}‘’“”•–—˜™š›œ\u{fffd}žŸ";
/// This many adjacent bytes above ASCII suggest a script other than Latin.
const LONG_RUN_BYTES: usize = 4;

pub fn decode(bytes: &[u8]) -> String {
    bytes.iter().copied().map(character).collect()
}

fn character(byte: u8) -> char {
    let special = byte.checked_sub(0x80).and_then(|index| SPECIAL.chars().nth(index.into()));
    special.unwrap_or(byte.into())
}

/// Collects the evidence about the encoding of a file.
#[derive(Default)]
pub struct Detector {
    /// The first line that is UTF-8, but not ASCII.
    utf8_line: Option<u64>,
    /// The first line that is not UTF-8.
    legacy_line: Option<u64>,
    bytes_in_short_runs: usize,
    bytes_in_long_runs: usize,
    has_undefined_byte: bool,
}

impl Detector {
    pub fn add(&mut self, number: u64, line: &[u8]) {
        if line.is_ascii() {
            return;
        }
        if str::from_utf8(line).is_ok() {
            self.utf8_line.get_or_insert(number);
            return;
        }
        self.legacy_line.get_or_insert(number);
        for run in line.split(u8::is_ascii) {
            self.has_undefined_byte |= run.iter().any(|byte| character(*byte) == char::REPLACEMENT_CHARACTER);
            if run.len() < LONG_RUN_BYTES {
                self.bytes_in_short_runs += run.len();
            } else {
                self.bytes_in_long_runs += run.len();
            }
        }
    }

    /// Returns the first line that needs Windows-1252, or `None` if the file is UTF-8.
    pub fn finish(self) -> Result<Option<u64>, Failure> {
        let Some(line) = self.legacy_line else { return Ok(None) };
        let failure = Failure::usage(format!("line {line}: the text is not valid UTF-8"))
            .hint("save the file as CSV UTF-8, or convert it: iconv -f ENCODING -t UTF-8 FILE");
        match self.utf8_line {
            Some(other) => {
                Err(failure.because(format!("line {other} is UTF-8, so the file may mix encodings")))
            }
            None if self.has_undefined_byte || self.bytes_in_long_runs > self.bytes_in_short_runs => {
                Err(failure.because("it has a legacy encoding that does not look like Windows-1252"))
            }
            None => Ok(Some(line)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_are_decoded() {
        assert_eq!(decode(b"a\x80\x8a\x93\x9f\xa0\xeb\xff"), "a€Š“Ÿ\u{a0}ëÿ");
    }
}
