//! Serves the requests that arrive in the trailer of a client request ([`nodenomad_net::trailer`]).
//!
//! Each is served only with the successful reply to a request that it may accompany. It therefore needs the permission
//! of that request, and adds nothing to a refusal.

use nodenomad_net::trailer::{ReplyTrailer, RequestTrailer, request_trailer};
use nodenomad_net::wire::{MonitorReply, Reply, StatusReply, reply};

use super::NodeRequestHandler;

impl NodeRequestHandler {
    /// Returns the trailer of `reply`, which answers the request that carried `trailer`.
    pub fn serve_trailer(&self, trailer: RequestTrailer, reply: &Reply) -> ReplyTrailer {
        match (trailer.body, &reply.body) {
            (
                Some(request_trailer::Body::Workers(_)),
                Some(
                    reply::Body::Status(StatusReply { nodes, .. })
                    | reply::Body::Monitor(MonitorReply { nodes, .. }),
                ),
            ) => ReplyTrailer { workers: self.reports.workers_of(nodes) },
            _ => ReplyTrailer::default(),
        }
    }
}
