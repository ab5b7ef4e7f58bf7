//! Replies, and their encoding in RESP2 and RESP3.

use bytes::{BufMut, Bytes, BytesMut};

use super::number::format_double;

/// The protocol version of a connection.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Protocol {
    #[default]
    Resp2,
    Resp3,
}

/// A reply, independent of the protocol version.
#[derive(Clone, Debug, PartialEq)]
pub enum Reply {
    Status(&'static str),
    /// A status string that a script has produced.
    Line(String),
    /// Starts with an error code that clients check, such as `ERR`.
    Error(String),
    Integer(i64),
    /// A floating-point number, such as a score.
    Double(f64),
    Boolean(bool),
    /// An integer of any length.
    BigNumber(String),
    Bulk(Bytes),
    /// Human-readable text: a verbatim string in RESP3.
    Text(String),
    Nil,
    /// A null in place of an array.
    NilArray,
    Array(Vec<Reply>),
    /// An unordered array.
    Set(Vec<Reply>),
    Map(Vec<(Reply, Reply)>),
    /// Ordered pairs: an array of pairs in RESP3, and one flat array in RESP2.
    Pairs(Vec<(Reply, Reply)>),
    /// A map in RESP3, and an array of pairs in RESP2.
    Named(Vec<(Reply, Reply)>),
    /// An out-of-band message, such as a pub/sub message.
    Push(Vec<Reply>),
    /// Zero or more separate replies to one command.
    Several(Vec<Reply>),
}

/// Strings of at least this size are sent without being copied.
pub const SHARED_MIN_BYTES: usize = 64 << 10;
/// Enough for the type, the length and the line ends of an encoded string.
const ENCODED_HEADER_BYTES: usize = 16;

/// A destination for encoded replies.
pub trait Sink {
    /// The buffer for the next few bytes.
    fn buffer(&mut self) -> &mut BytesMut;

    /// Appends a string of at least [`SHARED_MIN_BYTES`].
    fn share(&mut self, bytes: &Bytes) {
        self.buffer().put_slice(bytes);
    }
}

impl Sink for BytesMut {
    fn buffer(&mut self) -> &mut BytesMut {
        self
    }
}

impl Reply {
    pub const OK: Reply = Reply::Status("OK");

    /// Creates an error reply. Line breaks become spaces, so that echoed client input cannot inject another
    /// reply.
    pub fn error(text: impl Into<String>) -> Reply {
        Reply::Error(text.into().replace(['\r', '\n'], " "))
    }

    /// The error for an unknown subcommand.
    pub fn unknown_subcommand(command: &str, subcommand: &[u8]) -> Reply {
        let subcommand = String::from_utf8_lossy(subcommand);
        Reply::error(format!("ERR unknown subcommand '{subcommand}'. Try {command} HELP."))
    }

    pub fn bulk(text: impl Into<String>) -> Reply {
        Reply::Bulk(Bytes::from(text.into()))
    }

    /// An array of bulk strings.
    pub fn bulks(strings: impl IntoIterator<Item = Bytes>) -> Reply {
        Reply::Array(strings.into_iter().map(Reply::Bulk).collect())
    }

    /// A map whose keys are fixed names.
    pub fn fields(fields: impl IntoIterator<Item = (&'static str, Reply)>) -> Reply {
        Reply::Map(fields.into_iter().map(|(name, value)| (Reply::bulk(name), value)).collect())
    }

    /// The integer 1 for true, and 0 for false.
    pub fn flag(is_true: bool) -> Reply {
        Reply::Integer(is_true.into())
    }

    /// A bulk string, or nil for `None`.
    pub fn bulk_or_nil(value: Option<Bytes>) -> Reply {
        value.map_or(Reply::Nil, Reply::Bulk)
    }

    /// An estimate of the memory that the reply and its encoding take together.
    pub fn memory_bytes(&self) -> usize {
        let content_bytes = match self {
            Reply::Bulk(bytes) if bytes.len() >= SHARED_MIN_BYTES => bytes.len(),
            Reply::Bulk(bytes) => 2 * bytes.len(),
            Reply::Line(text) | Reply::Error(text) | Reply::BigNumber(text) | Reply::Text(text) => {
                2 * text.len()
            }
            Reply::Array(all) | Reply::Set(all) | Reply::Push(all) | Reply::Several(all) => {
                all.iter().map(Reply::memory_bytes).sum()
            }
            Reply::Map(all) | Reply::Pairs(all) | Reply::Named(all) => {
                all.iter().map(|(name, value)| name.memory_bytes() + value.memory_bytes()).sum()
            }
            _ => 0,
        };
        size_of::<Reply>() + ENCODED_HEADER_BYTES + content_bytes
    }

    /// Encodes the reply into `sink`.
    pub fn encode(&self, protocol: Protocol, sink: &mut dyn Sink) {
        let out = sink.buffer();
        let is_resp3 = protocol == Protocol::Resp3;
        match self {
            Reply::Status(text) => line(out, b'+', text),
            Reply::Line(text) => line(out, b'+', text),
            Reply::Error(text) => line(out, b'-', text),
            Reply::Integer(number) => line(out, b':', &number.to_string()),
            Reply::Double(number) if is_resp3 => line(out, b',', &format_double(*number)),
            Reply::Double(number) => bulk(out, format_double(*number).as_bytes()),
            Reply::Boolean(is_true) if is_resp3 => line(out, b'#', if *is_true { "t" } else { "f" }),
            Reply::Boolean(is_true) => line(out, b':', if *is_true { "1" } else { "0" }),
            Reply::BigNumber(digits) if is_resp3 => line(out, b'(', digits),
            Reply::BigNumber(digits) => bulk(out, digits.as_bytes()),
            Reply::Bulk(bytes) if bytes.len() >= SHARED_MIN_BYTES => {
                line(out, b'$', &bytes.len().to_string());
                sink.share(bytes);
                sink.buffer().put_slice(b"\r\n");
            }
            Reply::Bulk(bytes) => bulk(out, bytes),
            Reply::Text(text) if is_resp3 => {
                line(out, b'=', &(text.len() + 4).to_string());
                out.put_slice(b"txt:");
                out.put_slice(text.as_bytes());
                out.put_slice(b"\r\n");
            }
            Reply::Text(text) => bulk(out, text.as_bytes()),
            Reply::Nil | Reply::NilArray if is_resp3 => out.put_slice(b"_\r\n"),
            Reply::Nil => out.put_slice(b"$-1\r\n"),
            Reply::NilArray => out.put_slice(b"*-1\r\n"),
            Reply::Array(all) | Reply::Set(all) | Reply::Push(all) => {
                let kind = match self {
                    Reply::Set(_) if is_resp3 => b'~',
                    Reply::Push(_) if is_resp3 => b'>',
                    _ => b'*',
                };
                line(out, kind, &all.len().to_string());
                all.iter().for_each(|item| item.encode(protocol, sink));
            }
            Reply::Several(all) => all.iter().for_each(|item| item.encode(protocol, sink)),
            Reply::Map(all) | Reply::Pairs(all) | Reply::Named(all) => {
                let (kind, count, is_each_an_array) = match self {
                    Reply::Pairs(_) if is_resp3 => (b'*', all.len(), true),
                    Reply::Named(_) if !is_resp3 => (b'*', all.len(), true),
                    _ if is_resp3 => (b'%', all.len(), false),
                    _ => (b'*', 2 * all.len(), false),
                };
                line(out, kind, &count.to_string());
                for (name, value) in all {
                    if is_each_an_array {
                        line(sink.buffer(), b'*', "2");
                    }
                    name.encode(protocol, sink);
                    value.encode(protocol, sink);
                }
            }
        }
    }
}

fn line(out: &mut BytesMut, kind: u8, text: &str) {
    out.put_u8(kind);
    out.put_slice(text.as_bytes());
    out.put_slice(b"\r\n");
}

fn bulk(out: &mut BytesMut, bytes: &[u8]) {
    // The buffer of an idle connection is empty, and would otherwise grow three times.
    out.reserve(ENCODED_HEADER_BYTES + bytes.len());
    line(out, b'$', &bytes.len().to_string());
    out.put_slice(bytes);
    out.put_slice(b"\r\n");
}

#[cfg(test)]
mod tests {
    use super::*;

    fn encoded(reply: &Reply, protocol: Protocol) -> String {
        let mut out = BytesMut::new();
        reply.encode(protocol, &mut out);
        String::from_utf8(out.to_vec()).unwrap()
    }

    #[test]
    fn replies_are_encoded_in_resp2_and_resp3() {
        let map = Reply::Map(vec![(Reply::bulk("a"), Reply::Integer(1)), (Reply::bulk("b"), Reply::Nil)]);
        assert_eq!(encoded(&map, Protocol::Resp2), "*4\r\n$1\r\na\r\n:1\r\n$1\r\nb\r\n$-1\r\n");
        assert_eq!(encoded(&map, Protocol::Resp3), "%2\r\n$1\r\na\r\n:1\r\n$1\r\nb\r\n_\r\n");
        assert_eq!(encoded(&Reply::NilArray, Protocol::Resp2), "*-1\r\n");
        let pair = || vec![(Reply::bulk("a"), Reply::Double(1.5))];
        for (reply, resp2, resp3) in [
            (Reply::Pairs(pair()), "*2\r\n$1\r\na\r\n$3\r\n1.5\r\n", "*1\r\n*2\r\n$1\r\na\r\n,1.5\r\n"),
            (Reply::Named(pair()), "*1\r\n*2\r\n$1\r\na\r\n$3\r\n1.5\r\n", "%1\r\n$1\r\na\r\n,1.5\r\n"),
            (Reply::Set(vec![Reply::Integer(1)]), "*1\r\n:1\r\n", "~1\r\n:1\r\n"),
        ] {
            assert_eq!(encoded(&reply, Protocol::Resp2), resp2);
            assert_eq!(encoded(&reply, Protocol::Resp3), resp3);
        }
        let text = Reply::Text("hi".to_owned());
        assert_eq!(encoded(&text, Protocol::Resp2), "$2\r\nhi\r\n");
        assert_eq!(encoded(&text, Protocol::Resp3), "=6\r\ntxt:hi\r\n");
    }

    #[test]
    fn script_only_reply_types_are_encoded() {
        let all = [Reply::Boolean(true), Reply::BigNumber("12".to_owned()), Reply::Line("fine".to_owned())];
        let all = Reply::Array(all.to_vec());
        assert_eq!(encoded(&all, Protocol::Resp2), "*3\r\n:1\r\n$2\r\n12\r\n+fine\r\n");
        assert_eq!(encoded(&all, Protocol::Resp3), "*3\r\n#t\r\n(12\r\n+fine\r\n");
    }

    #[test]
    fn error_text_cannot_inject_a_reply() {
        let error = Reply::error("ERR unknown command 'a\r\n+OK'");
        assert_eq!(encoded(&error, Protocol::Resp2), "-ERR unknown command 'a  +OK'\r\n");
    }
}
