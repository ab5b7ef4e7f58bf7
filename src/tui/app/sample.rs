//! The result of one poll. The poller builds it on another thread, because that takes long for a large cluster.

use std::sync::Arc;

use crate::view_model::ViewModel;
use nodenomad_model::wire::TimelineEvent;
use nodenomad_net::trailer::ReplyTrailer;
use nodenomad_net::wire::{MapReply, MonitorReply};

pub struct Sample {
    pub map: Arc<MapReply>,
    /// The response without the nodes' reports, which only the model needs.
    pub response: MonitorReply,
    pub trailer: ReplyTrailer,
    pub model: ViewModel,
    /// The events that the model's activity list includes.
    pub events: Arc<Vec<TimelineEvent>>,
}

impl Sample {
    pub fn new(map: Arc<MapReply>, mut response: MonitorReply, trailer: ReplyTrailer) -> Sample {
        let model = ViewModel::with_trailer(&map, &response, &trailer);
        response.nodes = Vec::new();
        Sample { map, response, trailer, model, events: Arc::default() }
    }
}
