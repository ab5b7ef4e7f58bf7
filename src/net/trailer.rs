//! Trailers, which let the protocol grow although the exported messages of [`crate::wire`] are frozen.
//!
//! Protobuf skips unknown fields, and two encodings that are concatenated form one message. A sender therefore appends
//! the encoding of a trailer to that of its envelope, and a receiver decodes both from the same bytes. A release that
//! does not know the trailer sees only the envelope, and a missing trailer decodes as empty. Each envelope reserves the
//! field numbers 1000 to 1999 for its trailer.
//!
//! The crate `nodenomad` does not export this module, so its types can gain fields and variants.
//!
//! | addition | method |
//! |---|---|
//! | field of a message | Add it to the trailer of the message's envelope. For a repeated message, add a list whose items carry the ID, as [`WorkerStatus`] does. |
//! | client request | Add a variant to [`RequestTrailer`]. It accompanies a released request, which is routed, authorized, admitted and audited as usual, and is served only if that request succeeds. An older node serves the released request alone. A request that stands by itself accompanies an admin request without a body, which an older node refuses as unknown. `src/node/serve/client_request.rs` lists what the node must state about the request. |
//! | call between members | Add a [`crate::kind`] with its messages here, and send it only from the cluster version that introduces it. |

include!(concat!(env!("OUT_DIR"), "/nodenomad.trailer.rs"));

/// Encodes an envelope, followed by its trailer.
pub fn encode(envelope: &impl prost::Message, trailer: &impl prost::Message) -> Vec<u8> {
    let mut encoded = Vec::with_capacity(envelope.encoded_len() + trailer.encoded_len());
    envelope
        .encode(&mut encoded)
        .and_then(|()| trailer.encode(&mut encoded))
        .expect("a vector grows as needed");
    encoded
}

#[cfg(test)]
mod tests {
    use prost::Message;

    use super::*;
    use crate::wire::{NodeStatus, Report};

    #[test]
    fn an_envelope_and_its_trailer_do_not_disturb_each_other() {
        let report = Report { status: Some(NodeStatus { node: 1, ..NodeStatus::default() }), own: None };
        let workers = vec![WorkerStatus { node: 1, ..WorkerStatus::default() }];
        let trailer = ReportTrailer { workers, ..ReportTrailer::default() };
        let encoded = encode(&report, &trailer);
        assert_eq!(Report::decode(&encoded[..]).unwrap(), report);
        assert_eq!(ReportTrailer::decode(&encoded[..]).unwrap(), trailer);

        let released = report.encode_to_vec();
        assert_eq!(encode(&report, &ReportTrailer::default()), released);
        assert_eq!(ReportTrailer::decode(&released[..]).unwrap(), ReportTrailer::default());
    }
}
