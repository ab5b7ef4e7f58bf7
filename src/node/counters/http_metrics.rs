//! Metrics of this node's HTTP gateway. The gateway updates them; they are defined here because the node exports them.

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;

/// The statuses that have a counter of their own, besides successes.
const ERROR_STATUSES: [u16; 14] = [400, 401, 403, 404, 408, 409, 410, 412, 413, 429, 500, 503, 504, 507];

/// The HTTP gateway metrics of one node.
#[derive(Debug, Default)]
pub struct HttpMetrics {
    /// Open connections.
    pub connections: Gauge,
    /// Open change streams and subscriptions.
    pub streams: Gauge,
    successes: Counter,
    /// Indexed like [`ERROR_STATUSES`].
    errors: [Counter; ERROR_STATUSES.len()],
    other_errors: Counter,
}

impl HttpMetrics {
    /// Counts a response. A gRPC error counts under the status that REST would return.
    pub fn record_response(&self, status: u16) {
        match ERROR_STATUSES.iter().position(|known| *known == status) {
            Some(index) => self.errors[index].inc(),
            None if status < 400 => self.successes.inc(),
            None => self.other_errors.inc(),
        };
    }

    /// The number of responses by status.
    pub fn responses(&self) -> impl Iterator<Item = (String, u64)> {
        let errors =
            ERROR_STATUSES.iter().zip(&self.errors).map(|(status, count)| (status.to_string(), count));
        let all = [("ok".to_owned(), &self.successes)].into_iter().chain(errors);
        all.chain([("other".to_owned(), &self.other_errors)]).map(|(name, count)| (name, count.get()))
    }
}
