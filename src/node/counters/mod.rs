//! The counters and volatile state that request handlers and gateways update, and that metrics and reports read.

pub mod redis_metrics;
pub mod http_metrics;
pub mod request_origins;
pub mod class_activity;
pub mod worker_states;
pub mod cluster_summary;
pub mod scrub_queue;
pub mod request_metrics;
pub mod slow_log;
pub mod client_activity;
