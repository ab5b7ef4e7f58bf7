//! Completes the findings for the health report, with the capacity advice and all else that needs further requests.
//!
//! The console polls every second, so the results are cached. Each user has a cache, because each can read other keys.

use std::collections::HashMap;
use std::sync::Arc;

use nodenomad_admin::findings::Inspector;
use nodenomad_api::Call;
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_model::metadata::access::Verb;
use nodenomad_view::view_model::ViewModel;
use parking_lot::Mutex;

/// With more users, all caches start again.
const USERS_MAX: usize = 32;

#[derive(Default)]
pub struct CapacityAdvisor(Mutex<HashMap<Option<String>, Arc<Inspector>>>);

impl CapacityAdvisor {
    /// `model` must come from the caller's own request, which shows that the caller is allowed to monitor.
    pub async fn inspect(&self, call: &Call, model: &mut ViewModel) {
        let inspector = {
            let mut all = self.0.lock();
            if all.len() > USERS_MAX {
                all.clear();
            }
            all.entry(call.caller().name().map(str::to_owned)).or_default().clone()
        };
        inspector.inspect(call.client(), model, |key| is_readable(call, key)).await;
    }
}

pub fn is_readable(call: &Call, key: &Key) -> bool {
    call.caller().is_allowed_on_range(Verb::Read, &KeyRange::of(key))
}
