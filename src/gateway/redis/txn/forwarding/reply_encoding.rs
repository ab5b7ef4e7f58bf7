//! A lossless encoding of replies. RESP would not do, because the origin must still choose the protocol version.
//!
//! A reply is a tag and a 64-bit number. The number is its value, its length in bytes, or the number of replies that it
//! contains. The bytes or the replies follow.

use bytes::{Buf, BufMut, Bytes};
use nodenomad_resp::reply::Reply;

/// Deeper than any reply of a command or a script.
const DEPTH_MAX: usize = 256;

pub fn encode(reply: &Reply) -> Bytes {
    let mut out = Vec::new();
    write(reply, &mut out);
    out.into()
}

/// Returns `None` if the bytes are not exactly one reply.
pub fn decode(mut bytes: Bytes) -> Option<Reply> {
    read(&mut bytes, DEPTH_MAX).filter(|_| bytes.is_empty())
}

fn write(reply: &Reply, out: &mut Vec<u8>) {
    match reply {
        Reply::Status(text) => write_bytes(b'+', text.as_bytes(), out),
        Reply::Line(text) => write_bytes(b'+', text.as_bytes(), out),
        Reply::Error(text) => write_bytes(b'-', text.as_bytes(), out),
        Reply::BigNumber(text) => write_bytes(b'(', text.as_bytes(), out),
        Reply::Text(text) => write_bytes(b'=', text.as_bytes(), out),
        Reply::Bulk(bytes) => write_bytes(b'$', bytes, out),
        Reply::Integer(number) => write_header(b':', number.cast_unsigned(), out),
        Reply::Double(number) => write_header(b',', number.to_bits(), out),
        Reply::Boolean(is_true) => write_header(b'#', u64::from(*is_true), out),
        Reply::Nil => write_header(b'_', 0, out),
        Reply::NilArray => write_header(b'n', 0, out),
        Reply::Array(all) => write_list(b'*', all, out),
        Reply::Set(all) => write_list(b'~', all, out),
        Reply::Push(all) => write_list(b'>', all, out),
        Reply::Several(all) => write_list(b's', all, out),
        Reply::Map(all) => write_pairs(b'%', all, out),
        Reply::Pairs(all) => write_pairs(b'p', all, out),
        Reply::Named(all) => write_pairs(b'm', all, out),
    }
}

fn write_header(tag: u8, number: u64, out: &mut Vec<u8>) {
    out.put_u8(tag);
    out.put_u64(number);
}

fn write_bytes(tag: u8, bytes: &[u8], out: &mut Vec<u8>) {
    write_header(tag, bytes.len() as u64, out);
    out.put_slice(bytes);
}

fn write_list(tag: u8, all: &[Reply], out: &mut Vec<u8>) {
    write_header(tag, all.len() as u64, out);
    all.iter().for_each(|reply| write(reply, out));
}

fn write_pairs(tag: u8, all: &[(Reply, Reply)], out: &mut Vec<u8>) {
    write_header(tag, all.len() as u64, out);
    all.iter().flat_map(|(key, value)| [key, value]).for_each(|reply| write(reply, out));
}

fn read(input: &mut Bytes, depth: usize) -> Option<Reply> {
    let (tag, number, depth) = (input.try_get_u8().ok()?, input.try_get_u64().ok()?, depth.checked_sub(1)?);
    let bytes = |input: &mut Bytes| (number <= input.len() as u64).then(|| input.split_to(number as usize));
    let text = |input: &mut Bytes| String::from_utf8(bytes(input)?.to_vec()).ok();
    let list = |input: &mut Bytes| (0..number).map(|_| read(input, depth)).collect::<Option<Vec<_>>>();
    let pairs = |input: &mut Bytes| {
        (0..number).map(|_| Some((read(input, depth)?, read(input, depth)?))).collect::<Option<Vec<_>>>()
    };
    Some(match tag {
        b'+' => match text(input)? {
            text if text == "OK" => Reply::OK,
            text => Reply::Line(text),
        },
        b'-' => Reply::Error(text(input)?),
        b'(' => Reply::BigNumber(text(input)?),
        b'=' => Reply::Text(text(input)?),
        b'$' => Reply::Bulk(bytes(input)?),
        b':' => Reply::Integer(number.cast_signed()),
        b',' => Reply::Double(f64::from_bits(number)),
        b'#' => Reply::Boolean(number != 0),
        b'_' => Reply::Nil,
        b'n' => Reply::NilArray,
        b'*' => Reply::Array(list(input)?),
        b'~' => Reply::Set(list(input)?),
        b'>' => Reply::Push(list(input)?),
        b's' => Reply::Several(list(input)?),
        b'%' => Reply::Map(pairs(input)?),
        b'p' => Reply::Pairs(pairs(input)?),
        b'm' => Reply::Named(pairs(input)?),
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_kind_of_reply_round_trips_and_no_prefix_decodes() {
        let pair = || vec![(Reply::Integer(i64::MIN), Reply::Double(f64::NEG_INFINITY))];
        let reply = Reply::Array(vec![
            Reply::OK,
            Reply::Line("done".into()),
            Reply::error("ERR no"),
            Reply::BigNumber("-123".into()),
            Reply::Text("a\nb".into()),
            Reply::Bulk(Bytes::from_static(b"\xff\r\n")),
            Reply::Set(vec![Reply::Boolean(true), Reply::Boolean(false)]),
            Reply::Push(vec![Reply::Nil, Reply::NilArray]),
            Reply::Several(Vec::new()),
            Reply::Map(pair()),
            Reply::Pairs(pair()),
            Reply::Named(pair()),
        ]);
        let bytes = encode(&reply);
        assert_eq!(decode(bytes.clone()), Some(reply));
        assert!((0..bytes.len()).all(|end| decode(bytes.slice(..end)).is_none()));
    }

    #[test]
    fn excessive_nesting_is_rejected() {
        let nested = |depth| (1..depth).fold(Reply::Nil, |inner, _| Reply::Array(vec![inner]));
        assert!(decode(encode(&nested(DEPTH_MAX))).is_some());
        assert!(decode(encode(&nested(DEPTH_MAX + 1))).is_none());
    }
}
