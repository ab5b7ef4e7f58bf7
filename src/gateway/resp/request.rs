//! Commands as they come: lists of words, each with its length, or a line as people type it.
//!
//! Promises: a command is taken only when it is whole; what has come of one is bounded. The reasons are those that
//! Redis gives.

use bytes::{Buf, Bytes, BytesMut};

use nodenomad_model::key::VALUE_MAX_BYTES;

/// Words of one command.
pub const WORDS_MAX: usize = 1 << 18;
/// One word: the largest value, and some more, so that a value that is too large can be told from a fault.
pub const WORD_MAX_BYTES: usize = VALUE_MAX_BYTES + (1 << 20);
/// All words of one command.
pub const COMMAND_MAX_BYTES: usize = 64 << 20;
/// A line that says how many words come or how long one is, or a command that is typed.
pub const LINE_MAX_BYTES: usize = 64 << 10;
/// Words of a command of somebody who has not said yet who he is.
pub const STRANGER_WORDS_MAX: usize = 10;
/// One of these words.
pub const STRANGER_WORD_MAX_BYTES: usize = 16 << 10;

/// The memory that each word takes besides its bytes.
pub const WORD_OVERHEAD_BYTES: usize = 96;
/// Smaller words of an incomplete command are copied, because each could keep a whole read buffer in memory.
const SHARED_WORD_MIN_BYTES: usize = 16 << 10;

/// Who sends commands.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Sender {
    Known,
    /// He can do nothing but say who he is, which takes few words.
    Stranger,
}

/// Why a connection cannot go on.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProtocolError {
    #[error("invalid multibulk length")]
    Words,
    #[error("invalid bulk length")]
    Length,
    #[error("unauthenticated multibulk length")]
    StrangerWords,
    #[error("unauthenticated bulk length")]
    StrangerLength,
    #[error("expected '$', got '{}'", .0.escape_ascii())]
    NoLength(u8),
    #[error("unbalanced quotes in request")]
    Quotes,
    #[error("too big inline request")]
    Line,
    #[error("too big request")]
    Command,
}

/// Takes commands out of what has come.
#[derive(Default)]
pub struct Requests {
    words: Vec<Bytes>,
    /// Words that are still to come.
    left: usize,
    bytes: usize,
    /// The input that the next word needs, including its header, once that header has arrived.
    announced_bytes: usize,
    /// How many of the words no longer share a read buffer.
    detached: usize,
    is_discarding: bool,
    /// The rest of a word that is being discarded.
    skip_bytes: usize,
}

impl Requests {
    /// The memory of the incomplete command, including the whole word that is arriving.
    pub fn pending_bytes(&self) -> usize {
        match self.left {
            0 => 0,
            _ if self.is_discarding => 0,
            _ => self.bytes + self.announced_bytes + self.words.len() * WORD_OVERHEAD_BYTES,
        }
    }

    /// How large the input must become for the word that is arriving.
    pub fn announced_bytes(&self) -> usize {
        self.announced_bytes
    }

    /// Drops the incomplete command, and the rest of it as it arrives.
    pub fn discard(&mut self) {
        (self.words, self.detached, self.announced_bytes) = (Vec::new(), 0, 0);
        self.is_discarding = self.left > 0;
    }

    /// The next command, if all of it is here. Never an empty one.
    ///
    /// # Errors
    ///
    /// If the other side does not speak the protocol: nothing that follows could be understood.
    pub fn next(
        &mut self,
        input: &mut BytesMut,
        sender: Sender,
    ) -> Result<Option<Vec<Bytes>>, ProtocolError> {
        let command = self.parse(input, sender)?;
        let attached = self.words.iter_mut().skip(self.detached);
        for word in attached.filter(|word| word.len() < SHARED_WORD_MIN_BYTES) {
            *word = Bytes::copy_from_slice(word);
        }
        self.detached = self.words.len();
        Ok(command)
    }

    fn parse(&mut self, input: &mut BytesMut, sender: Sender) -> Result<Option<Vec<Bytes>>, ProtocolError> {
        loop {
            let skipped = self.skip_bytes.min(input.len());
            input.advance(skipped);
            self.skip_bytes -= skipped;
            let Some(end) = line_end(input)? else { return Ok(None) };
            if self.left == 0 {
                if input.first() != Some(&b'*') {
                    let line = input.split_to(end.next);
                    let words = split(&line[..end.text])?;
                    if words.is_empty() {
                        continue;
                    }
                    return Ok(Some(words));
                }
                let count = number(&input[1..end.text]).ok_or(ProtocolError::Words)?;
                input.advance(end.next);
                if count > WORDS_MAX as i64 {
                    return Err(ProtocolError::Words);
                }
                if sender == Sender::Stranger && count > STRANGER_WORDS_MAX as i64 {
                    return Err(ProtocolError::StrangerWords);
                }
                (self.left, self.bytes) = (count.max(0) as usize, 0);
                continue;
            }
            if !self.take_word(input, end, sender)? {
                return Ok(None);
            }
            if self.left == 0 && !std::mem::take(&mut self.is_discarding) {
                self.detached = 0;
                return Ok(Some(std::mem::take(&mut self.words)));
            }
        }
    }

    /// Takes the word whose length the first line says; false if it is not all here.
    fn take_word(
        &mut self,
        input: &mut BytesMut,
        end: LineEnd,
        sender: Sender,
    ) -> Result<bool, ProtocolError> {
        match input.first() {
            Some(b'$') => {}
            Some(other) => return Err(ProtocolError::NoLength(*other)),
            None => return Ok(false),
        }
        let length = number(&input[1..end.text]).and_then(|length| usize::try_from(length).ok());
        let length = length.filter(|length| *length <= WORD_MAX_BYTES).ok_or(ProtocolError::Length)?;
        if sender == Sender::Stranger && length > STRANGER_WORD_MAX_BYTES {
            return Err(ProtocolError::StrangerLength);
        }
        if self.bytes + length > COMMAND_MAX_BYTES {
            return Err(ProtocolError::Command);
        }
        if self.is_discarding {
            self.skip_bytes = end.next + length + 2;
        } else if input.len() < end.next + length + 2 {
            self.announced_bytes = end.next + length + 2;
            return Ok(false);
        } else {
            input.advance(end.next);
            self.words.push(input.split_to(length).freeze());
            input.advance(2);
        }
        self.announced_bytes = 0;
        self.bytes += length;
        self.left -= 1;
        Ok(true)
    }
}

/// Where the first line ends, and the next begins.
#[derive(Clone, Copy)]
struct LineEnd {
    text: usize,
    next: usize,
}

fn line_end(input: &BytesMut) -> Result<Option<LineEnd>, ProtocolError> {
    let looked_at = &input[..input.len().min(LINE_MAX_BYTES)];
    match looked_at.iter().position(|byte| *byte == b'\n') {
        Some(at) => {
            let text = if at > 0 && input[at - 1] == b'\r' { at - 1 } else { at };
            Ok(Some(LineEnd { text, next: at + 1 }))
        }
        None if input.len() >= LINE_MAX_BYTES => Err(ProtocolError::Line),
        None => Ok(None),
    }
}

fn number(text: &[u8]) -> Option<i64> {
    std::str::from_utf8(text).ok()?.parse().ok()
}

/// The words of a line as people type it: in double quotes with `\n`, `\x41` and the like, in single ones as they
/// are.
fn split(line: &[u8]) -> Result<Vec<Bytes>, ProtocolError> {
    let (mut words, mut at) = (Vec::new(), 0);
    loop {
        while line.get(at).is_some_and(u8::is_ascii_whitespace) {
            at += 1;
        }
        if at == line.len() {
            return Ok(words);
        }
        // As in Redis, a quote can open inside a word, and then ends it.
        let is_plain = |byte: &&u8| !byte.is_ascii_whitespace() && !matches!(byte, b'"' | b'\'');
        let mut word: Vec<u8> = line[at..].iter().take_while(is_plain).copied().collect();
        at += word.len();
        if let Some(quote @ (b'"' | b'\'')) = line.get(at) {
            word.extend(quoted(line, &mut at, *quote)?);
        }
        words.push(Bytes::from(word));
    }
}

/// A word in quotes; `at` is then behind it.
fn quoted(line: &[u8], at: &mut usize, quote: u8) -> Result<Vec<u8>, ProtocolError> {
    let mut word = Vec::new();
    *at += 1;
    loop {
        let rest = &line[*at..];
        match rest {
            [] => return Err(ProtocolError::Quotes),
            [byte, after @ ..] if *byte == quote => {
                *at += 1;
                // The next word must be apart.
                return match after.first() {
                    Some(next) if !next.is_ascii_whitespace() => Err(ProtocolError::Quotes),
                    _ => Ok(word),
                };
            }
            [b'\\', b'x', high, low, ..]
                if quote == b'"' && high.is_ascii_hexdigit() && low.is_ascii_hexdigit() =>
            {
                let digit = |byte: u8| (byte as char).to_digit(16).unwrap_or_default() as u8;
                word.push(digit(*high) * 16 + digit(*low));
                *at += 4;
            }
            [b'\\', escaped, ..] if quote == b'"' => {
                word.push(match escaped {
                    b'n' => b'\n',
                    b'r' => b'\r',
                    b't' => b'\t',
                    b'b' => 8,
                    b'a' => 7,
                    other => *other,
                });
                *at += 2;
            }
            [b'\\', b'\'', ..] if quote == b'\'' => {
                word.push(b'\'');
                *at += 2;
            }
            [byte, ..] => {
                word.push(*byte);
                *at += 1;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn all(bytes: &[u8]) -> Result<Vec<Vec<Bytes>>, ProtocolError> {
        let (mut input, mut requests, mut found) = (BytesMut::from(bytes), Requests::default(), Vec::new());
        while let Some(words) = requests.next(&mut input, Sender::Known)? {
            found.push(words);
        }
        Ok(found)
    }

    fn wire(words: &[Vec<u8>]) -> Vec<u8> {
        let mut bytes = format!("*{}\r\n", words.len()).into_bytes();
        for word in words {
            bytes.extend_from_slice(format!("${}\r\n", word.len()).as_bytes());
            bytes.extend_from_slice(word);
            bytes.extend_from_slice(b"\r\n");
        }
        bytes
    }

    proptest! {
        #[test]
        fn words_come_whole_however_they_are_cut(
            commands in prop::collection::vec(prop::collection::vec(prop::collection::vec(any::<u8>(), 0..9), 1..5), 1..4),
            piece in 1_usize..20,
        ) {
            let bytes: Vec<u8> = commands.iter().flat_map(|words| wire(words)).collect();
            let (mut input, mut requests, mut found) = (BytesMut::new(), Requests::default(), Vec::new());
            for part in bytes.chunks(piece) {
                input.extend_from_slice(part);
                while let Some(words) = requests.next(&mut input, Sender::Known).unwrap() {
                    found.push(words.iter().map(|word| word.to_vec()).collect::<Vec<_>>());
                }
            }
            prop_assert_eq!(found, commands);
        }

        #[test]
        fn a_discarded_command_takes_no_memory_and_the_next_is_whole(
            first in prop::collection::vec(prop::collection::vec(any::<u8>(), 0..40), 1..5),
            cut in any::<prop::sample::Index>(),
            piece in 1_usize..20,
        ) {
            let bytes = [wire(&first), wire(&[b"next".to_vec()])].concat();
            let (head, tail) = bytes.split_at(4 + cut.index(wire(&first).len() - 4));
            let (mut input, mut requests, mut found) = (BytesMut::from(head), Requests::default(), Vec::new());
            prop_assert_eq!(requests.next(&mut input, Sender::Known), Ok(None));
            requests.discard();
            prop_assert_eq!(requests.pending_bytes(), 0);
            for part in tail.chunks(piece) {
                input.extend_from_slice(part);
                while let Some(words) = requests.next(&mut input, Sender::Known).unwrap() {
                    found.push(words);
                }
                prop_assert!(input.len() < 12, "{input:?}");
            }
            prop_assert_eq!(found, [["next"]]);
        }

        #[test]
        fn anything_is_refused_or_waited_for_and_nothing_panics(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
            _ = all(&bytes);
        }
    }

    #[test]
    fn lines_are_read_as_people_type_them() {
        let typed = all(b"set a \"b c\\x41\\n\"\r\n\r\n  get 'a\\'b'\n*0\r\n*-1\r\nping\r\n").unwrap();
        let typed: Vec<String> = typed.iter().map(|words| format!("{words:?}")).collect();
        assert_eq!(typed, [r#"[b"set", b"a", b"b cA\n"]"#, r#"[b"get", b"a'b"]"#, r#"[b"ping"]"#]);
        assert_eq!(all(b"SET k a\"b c\"\r\n").unwrap(), [["SET", "k", "ab c"]]);
        assert_eq!(all(b"SET k it's\r\n"), Err(ProtocolError::Quotes));
        assert_eq!(all(b"get \"a\r\n"), Err(ProtocolError::Quotes));
        assert_eq!(all(b"get \"a\"b\r\n"), Err(ProtocolError::Quotes));
    }

    #[test]
    fn what_is_too_much_or_no_protocol_ends_it_with_the_words_of_redis() {
        let told = |bytes: &[u8]| all(bytes).unwrap_err().to_string();
        assert_eq!(told(b"*1000000\r\n"), "invalid multibulk length");
        assert_eq!(told(b"*x\r\n"), "invalid multibulk length");
        assert_eq!(told(b"*1\r\n:5\r\n"), "expected '$', got ':'");
        assert_eq!(told(b"*1\r\n$-5\r\n"), "invalid bulk length");
        assert_eq!(told(format!("*1\r\n${}\r\n", WORD_MAX_BYTES + 1).as_bytes()), "invalid bulk length");
        assert_eq!(told(&vec![b'a'; LINE_MAX_BYTES]), "too big inline request");
        let stranger = |bytes: &[u8]| {
            let mut input = BytesMut::from(bytes);
            Requests::default().next(&mut input, Sender::Stranger).unwrap_err().to_string()
        };
        assert_eq!(stranger(b"*11\r\n"), "unauthenticated multibulk length");
        assert_eq!(stranger(b"*2\r\n$16385\r\n"), "unauthenticated bulk length");
        let word = vec![b'x'; WORD_MAX_BYTES];
        let many = COMMAND_MAX_BYTES / WORD_MAX_BYTES + 1;
        assert_eq!(told(&wire(&vec![word; many])), "too big request");
    }
}
