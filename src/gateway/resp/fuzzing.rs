//! The fuzz target of the request parser.

use bytes::{Bytes, BytesMut};

use super::request::{AuthState, ProtocolError, RequestParser, encode_command};

/// The commands before the first error, and that error.
type Parsed = (Vec<Vec<Bytes>>, Option<ProtocolError>);

/// The result must not depend on how the input is divided into packets, and each command must survive a round trip.
///
/// # Panics
///
/// If the parser has a bug.
pub fn requests(input: &[u8]) {
    let Some((&mode, input)) = input.split_first() else { return };
    let sender = if mode < 0xf0 { AuthState::Authenticated } else { AuthState::Unauthenticated };
    let whole = parse(input, usize::MAX, sender);
    assert_eq!(parse(input, usize::from(mode % 16) + 1, sender), whole);
    for command in whole.0 {
        assert!(!command.is_empty());
        assert_eq!(parse(&encode(&command), usize::MAX, AuthState::Authenticated), (vec![command], None));
    }
}

pub fn samples() -> Vec<Vec<u8>> {
    let command = encode(&["SET", "key", "two\r\nlines"].map(Bytes::from));
    let inline = b"set \"a\\x41\\n\" 'it\\'s'\r\n\r\n*0\r\nPING\n";
    vec![[b"\x02", &command[..], &command].concat(), [b"\xf0", &inline[..], &command].concat()]
}

fn parse(input: &[u8], packet_bytes: usize, sender: AuthState) -> Parsed {
    let (mut requests, mut buffer, mut commands) = (RequestParser::default(), BytesMut::new(), Vec::new());
    for packet in input.chunks(packet_bytes) {
        buffer.extend_from_slice(packet);
        loop {
            match requests.next(&mut buffer, sender) {
                Ok(Some(command)) => commands.push(command),
                Ok(None) => break,
                Err(error) => return (commands, Some(error)),
            }
        }
    }
    (commands, None)
}

fn encode(command: &[Bytes]) -> Vec<u8> {
    let mut out = Vec::new();
    encode_command(&mut out, command);
    out
}
