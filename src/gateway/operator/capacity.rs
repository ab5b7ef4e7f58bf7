//! Capacity advice for the health report.
//!
//! The console polls every second, so the nodes' trends are cached. Hot keys are not, because each caller is allowed to
//! see different keys.

use std::sync::Arc;
use std::time::Duration;

use nodenomad_api::Call;
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_model::metadata::access::Verb;
use nodenomad_view::capacity::{self, Trends};
use nodenomad_view::view_model::{HealthMessage, ViewModel};
use parking_lot::Mutex;
use tokio::time::Instant;

/// How long trends are reused.
const TRENDS_TTL: Duration = Duration::from_secs(60);

/// The trends of the nodes, and when a request last started to read them.
#[derive(Default)]
pub struct CapacityAdvisor(Mutex<(Option<Instant>, Arc<Trends>)>);

impl CapacityAdvisor {
    /// `model` must come from the caller's own request, which shows that the caller is allowed to monitor.
    pub async fn advise(&self, call: &Call, model: &ViewModel) -> Vec<HealthMessage> {
        let is_readable = |key: &Key| call.caller().is_allowed_on_range(Verb::Read, &KeyRange::of(key));
        let (trends, hot_spots) =
            tokio::join!(self.trends(call, model), capacity::hot_spots(call.client(), model, is_readable));
        [capacity::forecasts(model, &trends), hot_spots].concat()
    }

    async fn trends(&self, call: &Call, model: &ViewModel) -> Arc<Trends> {
        {
            let (read_at, trends) = &mut *self.0.lock();
            if read_at.is_some_and(|at| at.elapsed() < TRENDS_TTL) {
                return Arc::clone(trends);
            }
            // Concurrent requests use the old trends instead of reading the histories too.
            *read_at = Some(Instant::now());
        }
        let trends = Arc::new(capacity::trends(call.client(), model).await);
        self.0.lock().1 = Arc::clone(&trends);
        trends
    }
}
