//! The `traceparent` header of W3C Trace Context, by which a caller makes a request part of a distributed trace.

/// The trace that a request belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TraceParent {
    /// The ID of the trace. Never 0.
    pub trace_id: u128,
    /// The ID of the caller's span, or 0 if the caller records no span.
    pub span_id: u64,
    /// Whether the caller wants the request recorded even if it is fast.
    pub sampled: bool,
}

impl TraceParent {
    /// Parses a header such as `00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01`. Returns `None` for an
    /// invalid header, which a server must ignore.
    pub fn parse(header: &str) -> Option<TraceParent> {
        let mut fields = header.split('-');
        let mut next = |digits| parse_hex(fields.next()?, digits);
        let (version, trace_id, span_id, flags) = (next(2)?, next(32)?, next(16)?, next(2)?);
        // Later versions may append fields.
        let is_complete = version > 0 || fields.next().is_none();
        let is_valid = is_complete && version != 0xff && trace_id != 0 && span_id != 0;
        is_valid.then_some(TraceParent { trace_id, span_id: span_id as u64, sampled: flags & 1 == 1 })
    }
}

/// Parses a trace ID: 32 lower-case hexadecimal digits.
pub fn parse_trace_id(text: &str) -> Option<u128> {
    parse_hex(text, 32)
}

fn parse_hex(text: &str, digits: usize) -> Option<u128> {
    let is_hex = text.len() == digits && text.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'));
    u128::from_str_radix(text, 16).ok().filter(|_| is_hex)
}

#[cfg(test)]
mod tests {
    use super::*;

    const TRACE: &str = "000000000000000000000000000000ab";
    const SPAN: &str = "00000000000000cd";

    #[test]
    fn valid_headers_are_parsed() {
        let parent = |sampled| Some(TraceParent { trace_id: 0xab, span_id: 0xcd, sampled });
        assert_eq!(TraceParent::parse(&format!("00-{TRACE}-{SPAN}-01")), parent(true));
        assert_eq!(TraceParent::parse(&format!("00-{TRACE}-{SPAN}-02")), parent(false));
        assert_eq!(TraceParent::parse(&format!("01-{TRACE}-{SPAN}-03-future")), parent(true));
    }

    #[test]
    fn invalid_headers_are_ignored() {
        for header in [
            String::new(),
            format!("00-{TRACE}-{SPAN}"),
            format!("00-{TRACE}-{SPAN}-01-more"),
            format!("ff-{TRACE}-{SPAN}-01"),
            format!("00-{}-{SPAN}-01", "0".repeat(32)),
            format!("00-{TRACE}-{}-01", "0".repeat(16)),
            format!("00-{}-{SPAN}-01", TRACE.to_uppercase()),
            format!("00-+{}-{SPAN}-01", &TRACE[1..]),
            format!("00-{}-{SPAN}-01", &TRACE[1..]),
        ] {
            assert_eq!(TraceParent::parse(&header), None, "{header}");
        }
    }
}
