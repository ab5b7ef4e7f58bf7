//! The figures of the whole cluster that the meta leader exports as metrics.
//!
//! The rules of health and capacity are in a crate above this one, so a background service computes the figures. This
//! module only holds them.

/// The result of the service's last check.
#[derive(Clone, Debug)]
pub struct ClusterSummary {
    /// The number of problems of each kind.
    pub problems: Vec<(&'static str, u64)>,
    pub recommended_nodes: u64,
}
