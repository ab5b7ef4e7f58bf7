//! Tokens that are in use and expire soon. They are warnings, because the cluster itself is not affected.

use std::collections::BTreeMap;

use nodenomad_net::wire::{ExpiringToken, NodeEvidence};

use crate::humanize::short_duration;
use crate::message::{HealthMessage, Topic};
use crate::severity::Severity;

/// Returns one warning per token, however many nodes report it.
pub(crate) fn warnings<'a>(observed: impl Iterator<Item = &'a NodeEvidence>) -> Vec<HealthMessage> {
    let reported = observed.flat_map(|evidence| &evidence.expiring_tokens);
    let by_id: BTreeMap<&String, &ExpiringToken> = reported.map(|token| (&token.id, token)).collect();
    by_id.into_values().map(warning).collect()
}

fn warning(ExpiringToken { id, user, left_ms }: &ExpiringToken) -> HealthMessage {
    let text = format!("token {id} of {user} is in use, and expires in {}", short_duration(*left_ms));
    let hint = format!("give its programs a new token, then: nomad cert revoke {id}");
    HealthMessage::new(Topic::Token(id.clone()), Severity::Warning, text, hint)
}
