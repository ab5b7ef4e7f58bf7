//! An incremental parser for Redis commands, in multibulk form (an array of length-prefixed arguments) or
//! inline form (a typed line).
//!
//! A command is returned only when it is complete, and the size of an incomplete command is bounded. The
//! error messages are those of Redis.

use bytes::{Buf, Bytes, BytesMut};
use nodenomad_model::data::key::VALUE_MAX_BYTES;

/// The maximum number of arguments in a command.
pub const ARGS_MAX: usize = 1 << 18;
/// The maximum size of an argument. It exceeds the value limit, so that an oversized value can be
/// distinguished from a protocol error.
pub const ARG_MAX_BYTES: usize = VALUE_MAX_BYTES + (1 << 20);
/// The maximum total size of a command's arguments.
pub const COMMAND_MAX_BYTES: usize = 64 << 20;
/// The maximum length of a header line or an inline command.
pub const LINE_MAX_BYTES: usize = 64 << 10;
/// The maximum number of arguments in a command from an unauthenticated client.
pub const UNAUTHENTICATED_ARGS_MAX: usize = 10;
/// The maximum size of an argument from an unauthenticated client.
pub const UNAUTHENTICATED_ARG_MAX_BYTES: usize = 16 << 10;

/// The memory that each argument takes besides its bytes.
pub const ARG_OVERHEAD_BYTES: usize = 96;
/// Smaller arguments of an incomplete command are copied, because each could keep a whole read buffer in
/// memory.
const SHARED_ARG_MIN_BYTES: usize = 16 << 10;

/// Whether the client has authenticated, which determines the size limits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AuthState {
    Authenticated,
    /// The client can only authenticate, which takes few arguments.
    Unauthenticated,
}

/// A protocol violation, after which the connection must close.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProtocolError {
    #[error("invalid multibulk length")]
    InvalidArgCount,
    #[error("invalid bulk length")]
    InvalidArgLength,
    #[error("unauthenticated multibulk length")]
    UnauthenticatedArgCount,
    #[error("unauthenticated bulk length")]
    UnauthenticatedArgLength,
    #[error("expected '$', got '{}'", .0.escape_ascii())]
    ExpectedBulk(u8),
    #[error("unbalanced quotes in request")]
    UnbalancedQuotes,
    #[error("too big inline request")]
    LineTooLong,
    #[error("too big request")]
    CommandTooLarge,
}

/// Parses commands from a connection's input buffer.
#[derive(Default)]
pub struct RequestParser {
    args: Vec<Bytes>,
    /// The number of arguments that have not arrived yet.
    remaining_args: usize,
    bytes: usize,
    /// The input that the next argument needs, including its header, once that header has arrived.
    announced_bytes: usize,
    /// How many of the arguments no longer share a read buffer.
    detached: usize,
    is_discarding: bool,
    /// The remaining bytes of an argument that is being discarded.
    skip_bytes: usize,
}

impl RequestParser {
    /// The memory of the incomplete command, including the whole argument that is arriving.
    pub fn pending_bytes(&self) -> usize {
        match self.remaining_args {
            0 => 0,
            _ if self.is_discarding => 0,
            _ => self.bytes + self.announced_bytes + self.args.len() * ARG_OVERHEAD_BYTES,
        }
    }

    /// How large the input must become for the argument that is arriving.
    pub fn announced_bytes(&self) -> usize {
        self.announced_bytes
    }

    /// Drops the incomplete command, and the rest of it as it arrives.
    pub fn discard(&mut self) {
        (self.args, self.detached, self.announced_bytes) = (Vec::new(), 0, 0);
        self.is_discarding = self.remaining_args > 0;
    }

    /// Returns the next command if it has arrived completely. The command is never empty.
    ///
    /// # Errors
    ///
    /// If the client violates the protocol. No further input can be parsed after that.
    pub fn next(
        &mut self,
        input: &mut BytesMut,
        auth_state: AuthState,
    ) -> Result<Option<Vec<Bytes>>, ProtocolError> {
        let command = self.parse(input, auth_state)?;
        let attached = self.args.iter_mut().skip(self.detached);
        for arg in attached.filter(|arg| arg.len() < SHARED_ARG_MIN_BYTES) {
            *arg = Bytes::copy_from_slice(arg);
        }
        self.detached = self.args.len();
        Ok(command)
    }

    fn parse(
        &mut self,
        input: &mut BytesMut,
        auth_state: AuthState,
    ) -> Result<Option<Vec<Bytes>>, ProtocolError> {
        loop {
            let skipped = self.skip_bytes.min(input.len());
            input.advance(skipped);
            self.skip_bytes -= skipped;
            let Some(end) = line_end(input)? else { return Ok(None) };
            if self.remaining_args == 0 {
                if input.first() != Some(&b'*') {
                    let line = input.split_to(end.next);
                    let args = split_inline(&line[..end.text])?;
                    if args.is_empty() {
                        continue;
                    }
                    return Ok(Some(args));
                }
                let count = number(&input[1..end.text]).ok_or(ProtocolError::InvalidArgCount)?;
                input.advance(end.next);
                if count > ARGS_MAX as i64 {
                    return Err(ProtocolError::InvalidArgCount);
                }
                if auth_state == AuthState::Unauthenticated && count > UNAUTHENTICATED_ARGS_MAX as i64 {
                    return Err(ProtocolError::UnauthenticatedArgCount);
                }
                (self.remaining_args, self.bytes) = (count.max(0) as usize, 0);
                continue;
            }
            if !self.take_arg(input, end, auth_state)? {
                return Ok(None);
            }
            if self.remaining_args == 0 && !std::mem::take(&mut self.is_discarding) {
                self.detached = 0;
                return Ok(Some(std::mem::take(&mut self.args)));
            }
        }
    }

    /// Consumes the argument whose header is the first line of `input`. Returns false if it is incomplete.
    fn take_arg(
        &mut self,
        input: &mut BytesMut,
        end: LineEnd,
        auth_state: AuthState,
    ) -> Result<bool, ProtocolError> {
        match input.first() {
            Some(b'$') => {}
            Some(other) => return Err(ProtocolError::ExpectedBulk(*other)),
            None => return Ok(false),
        }
        let length = number(&input[1..end.text]).and_then(|length| usize::try_from(length).ok());
        let length =
            length.filter(|length| *length <= ARG_MAX_BYTES).ok_or(ProtocolError::InvalidArgLength)?;
        if auth_state == AuthState::Unauthenticated && length > UNAUTHENTICATED_ARG_MAX_BYTES {
            return Err(ProtocolError::UnauthenticatedArgLength);
        }
        if self.bytes + length > COMMAND_MAX_BYTES {
            return Err(ProtocolError::CommandTooLarge);
        }
        if self.is_discarding {
            self.skip_bytes = end.next + length + 2;
        } else if input.len() < end.next + length + 2 {
            self.announced_bytes = end.next + length + 2;
            return Ok(false);
        } else {
            input.advance(end.next);
            self.args.push(input.split_to(length).freeze());
            input.advance(2);
        }
        self.announced_bytes = 0;
        self.bytes += length;
        self.remaining_args -= 1;
        Ok(true)
    }
}

/// Appends an encoded command to `out`.
pub fn encode_command(out: &mut Vec<u8>, args: &[Bytes]) {
    out.extend_from_slice(format!("*{}\r\n", args.len()).as_bytes());
    for arg in args {
        out.extend_from_slice(format!("${}\r\n", arg.len()).as_bytes());
        out.extend_from_slice(arg);
        out.extend_from_slice(b"\r\n");
    }
}

/// The offsets at which the first line's text ends and the next line begins.
#[derive(Clone, Copy)]
struct LineEnd {
    text: usize,
    next: usize,
}

fn line_end(input: &BytesMut) -> Result<Option<LineEnd>, ProtocolError> {
    let searched = &input[..input.len().min(LINE_MAX_BYTES)];
    match searched.iter().position(|byte| *byte == b'\n') {
        Some(at) => {
            let text = if at > 0 && input[at - 1] == b'\r' { at - 1 } else { at };
            Ok(Some(LineEnd { text, next: at + 1 }))
        }
        None if input.len() >= LINE_MAX_BYTES => Err(ProtocolError::LineTooLong),
        None => Ok(None),
    }
}

fn number(text: &[u8]) -> Option<i64> {
    std::str::from_utf8(text).ok()?.parse().ok()
}

/// Splits an inline command into arguments. Double quotes allow escapes such as `\n` and `\x41`, and single
/// quotes are literal.
fn split_inline(line: &[u8]) -> Result<Vec<Bytes>, ProtocolError> {
    let (mut args, mut at) = (Vec::new(), 0);
    loop {
        while line.get(at).is_some_and(u8::is_ascii_whitespace) {
            at += 1;
        }
        if at == line.len() {
            return Ok(args);
        }
        // As in Redis, a quote can open inside an argument, and the closing quote then ends that argument.
        let is_plain = |byte: &&u8| !byte.is_ascii_whitespace() && !matches!(byte, b'"' | b'\'');
        let mut arg: Vec<u8> = line[at..].iter().take_while(is_plain).copied().collect();
        at += arg.len();
        if let Some(quote @ (b'"' | b'\'')) = line.get(at) {
            arg.extend(parse_quoted(line, &mut at, *quote)?);
        }
        args.push(Bytes::from(arg));
    }
}

/// Parses a quoted argument and advances `at` past it.
fn parse_quoted(line: &[u8], at: &mut usize, quote: u8) -> Result<Vec<u8>, ProtocolError> {
    let mut arg = Vec::new();
    *at += 1;
    loop {
        let rest = &line[*at..];
        match rest {
            [] => return Err(ProtocolError::UnbalancedQuotes),
            [byte, after @ ..] if *byte == quote => {
                *at += 1;
                // The closing quote must be followed by whitespace or the end of the line.
                return match after.first() {
                    Some(next) if !next.is_ascii_whitespace() => Err(ProtocolError::UnbalancedQuotes),
                    _ => Ok(arg),
                };
            }
            [b'\\', b'x', high, low, ..]
                if quote == b'"' && high.is_ascii_hexdigit() && low.is_ascii_hexdigit() =>
            {
                let digit = |byte: u8| (byte as char).to_digit(16).unwrap_or_default() as u8;
                arg.push(digit(*high) * 16 + digit(*low));
                *at += 4;
            }
            [b'\\', escaped, ..] if quote == b'"' => {
                arg.push(match escaped {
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
                arg.push(b'\'');
                *at += 2;
            }
            [byte, ..] => {
                arg.push(*byte);
                *at += 1;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn parse_all(bytes: &[u8]) -> Result<Vec<Vec<Bytes>>, ProtocolError> {
        let (mut input, mut parser, mut found) =
            (BytesMut::from(bytes), RequestParser::default(), Vec::new());
        while let Some(args) = parser.next(&mut input, AuthState::Authenticated)? {
            found.push(args);
        }
        Ok(found)
    }

    fn encode(args: &[Vec<u8>]) -> Vec<u8> {
        let mut bytes = format!("*{}\r\n", args.len()).into_bytes();
        for arg in args {
            bytes.extend_from_slice(format!("${}\r\n", arg.len()).as_bytes());
            bytes.extend_from_slice(arg);
            bytes.extend_from_slice(b"\r\n");
        }
        bytes
    }

    proptest! {
        #[test]
        fn commands_parse_regardless_of_packet_boundaries(
            commands in prop::collection::vec(prop::collection::vec(prop::collection::vec(any::<u8>(), 0..9), 1..5), 1..4),
            piece in 1_usize..20,
        ) {
            let bytes: Vec<u8> = commands.iter().flat_map(|args| encode(args)).collect();
            let (mut input, mut parser, mut found) = (BytesMut::new(), RequestParser::default(), Vec::new());
            for part in bytes.chunks(piece) {
                input.extend_from_slice(part);
                while let Some(args) = parser.next(&mut input, AuthState::Authenticated).unwrap() {
                    found.push(args.iter().map(|arg| arg.to_vec()).collect::<Vec<_>>());
                }
            }
            prop_assert_eq!(found, commands);
        }

        #[test]
        fn discarded_command_takes_no_memory_and_next_command_parses(
            first in prop::collection::vec(prop::collection::vec(any::<u8>(), 0..40), 1..5),
            cut in any::<prop::sample::Index>(),
            piece in 1_usize..20,
        ) {
            let bytes = [encode(&first), encode(&[b"next".to_vec()])].concat();
            let (head, tail) = bytes.split_at(4 + cut.index(encode(&first).len() - 4));
            let (mut input, mut parser, mut found) = (BytesMut::from(head), RequestParser::default(), Vec::new());
            prop_assert_eq!(parser.next(&mut input, AuthState::Authenticated), Ok(None));
            parser.discard();
            prop_assert_eq!(parser.pending_bytes(), 0);
            for part in tail.chunks(piece) {
                input.extend_from_slice(part);
                while let Some(args) = parser.next(&mut input, AuthState::Authenticated).unwrap() {
                    found.push(args);
                }
                prop_assert!(input.len() < 12, "{input:?}");
            }
            prop_assert_eq!(found, [["next"]]);
        }

        #[test]
        fn arbitrary_input_does_not_panic(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
            _ = parse_all(&bytes);
        }
    }

    #[test]
    fn inline_commands_support_quotes_and_escapes() {
        let typed = parse_all(b"set a \"b c\\x41\\n\"\r\n\r\n  get 'a\\'b'\n*0\r\n*-1\r\nping\r\n").unwrap();
        let typed: Vec<String> = typed.iter().map(|args| format!("{args:?}")).collect();
        assert_eq!(typed, [r#"[b"set", b"a", b"b cA\n"]"#, r#"[b"get", b"a'b"]"#, r#"[b"ping"]"#]);
        assert_eq!(parse_all(b"SET k a\"b c\"\r\n").unwrap(), [["SET", "k", "ab c"]]);
        assert_eq!(parse_all(b"SET k it's\r\n"), Err(ProtocolError::UnbalancedQuotes));
        assert_eq!(parse_all(b"get \"a\r\n"), Err(ProtocolError::UnbalancedQuotes));
        assert_eq!(parse_all(b"get \"a\"b\r\n"), Err(ProtocolError::UnbalancedQuotes));
    }

    #[test]
    fn oversized_or_malformed_input_gets_redis_error_texts() {
        let error_text = |bytes: &[u8]| parse_all(bytes).unwrap_err().to_string();
        assert_eq!(error_text(b"*1000000\r\n"), "invalid multibulk length");
        assert_eq!(error_text(b"*x\r\n"), "invalid multibulk length");
        assert_eq!(error_text(b"*1\r\n:5\r\n"), "expected '$', got ':'");
        assert_eq!(error_text(b"*1\r\n$-5\r\n"), "invalid bulk length");
        assert_eq!(error_text(format!("*1\r\n${}\r\n", ARG_MAX_BYTES + 1).as_bytes()), "invalid bulk length");
        assert_eq!(error_text(&vec![b'a'; LINE_MAX_BYTES]), "too big inline request");
        let unauthenticated = |bytes: &[u8]| {
            let mut input = BytesMut::from(bytes);
            RequestParser::default().next(&mut input, AuthState::Unauthenticated).unwrap_err().to_string()
        };
        assert_eq!(unauthenticated(b"*11\r\n"), "unauthenticated multibulk length");
        assert_eq!(unauthenticated(b"*2\r\n$16385\r\n"), "unauthenticated bulk length");
        let arg = vec![b'x'; ARG_MAX_BYTES];
        let many = COMMAND_MAX_BYTES / ARG_MAX_BYTES + 1;
        assert_eq!(error_text(&encode(&vec![arg; many])), "too big request");
    }
}
