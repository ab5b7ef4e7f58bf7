//! Conversions of [`RequestContext`], which accompanies a client request.

use nodenomad_model::requests::admission::{CallerId, TrafficClass};
use nodenomad_model::requests::trace_parent::TraceParent;

use crate::wire::RequestContext;

impl RequestContext {
    /// The trace that the request belongs to.
    pub fn trace(&self) -> Option<TraceParent> {
        let trace_id = (u128::from(self.trace_high) << 64) | u128::from(self.trace_low);
        (trace_id != 0).then_some(TraceParent { trace_id, span_id: self.parent_span, sampled: self.sampled })
    }

    /// Makes the request part of a trace.
    pub fn with_trace(self, trace: TraceParent) -> RequestContext {
        RequestContext {
            trace_high: (trace.trace_id >> 64) as u64,
            trace_low: trace.trace_id as u64,
            parent_span: trace.span_id,
            sampled: trace.sampled,
            ..self
        }
    }

    /// The gateway's caller for whom a member makes the request, if any.
    pub fn gateway_caller(&self) -> Option<CallerId> {
        let class = self.class_or(TrafficClass::Client);
        (self.connection != 0).then_some(CallerId { class, user: self.user, connection: self.connection })
    }

    /// The request's traffic class, which is `foreground` unless the sender has asked for a lower priority.
    pub fn class_or(&self, foreground: TrafficClass) -> TrafficClass {
        if self.background { TrafficClass::Background } else { foreground }
    }
}

#[cfg(test)]
mod tests {
    use prost::Message;

    use super::*;
    use crate::wire::{DebugRequest, Request, request};

    #[test]
    fn a_request_and_its_context_are_decoded_from_the_same_bytes() {
        let body = Some(request::Body::Debug(DebugRequest::default()));
        let request = Request { id: 1, timeout_ms: 2, map_version: 3, body, extension: None };
        let trace = TraceParent { trace_id: (4 << 64) | 5, span_id: 6, sampled: true };
        let context = RequestContext { user: 7, connection: 8, background: true, ..Default::default() };
        let bytes = [request.encode_to_vec(), context.with_trace(trace).encode_to_vec()].concat();
        assert_eq!(Request::decode(&bytes[..]).unwrap(), request);
        let decoded = RequestContext::decode(&bytes[..]).unwrap();
        let caller = CallerId { class: TrafficClass::Background, user: 7, connection: 8 };
        assert_eq!((decoded.trace(), decoded.gateway_caller()), (Some(trace), Some(caller)));
        assert_eq!(RequestContext::default().encoded_len(), 0);
    }
}
