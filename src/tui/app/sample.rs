//! The result of one poll. The poller builds it on another thread, because that takes long for a large cluster.

use std::sync::Arc;

use nodenomad_client::StatusDetails;
use nodenomad_net::wire::{MapReply, MonitorReply};
use nodenomad_view::view_model::ViewModel;

pub struct Sample {
    pub map: Arc<MapReply>,
    /// The response without the nodes' reports, which only the model needs.
    pub response: MonitorReply,
    pub details: StatusDetails,
    pub model: ViewModel,
}

impl Sample {
    pub fn new(map: Arc<MapReply>, mut response: MonitorReply, details: StatusDetails) -> Sample {
        let model = ViewModel::with_details(&map, &response, &details);
        response.nodes = Vec::new();
        Sample { map, response, details, model }
    }
}
