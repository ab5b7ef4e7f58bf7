//! The latest result of each check that a node runs on its own files, keys and peers.

use std::collections::BTreeMap;

use nodenomad_model::id::NodeId;
use nodenomad_net::wire::{CheckFinding, NodeCheck};

use super::NodeReports;

/// Maximum number of findings per check. Every status report repeats them.
const FINDINGS_MAX: usize = 4;
/// Maximum length of a finding, in characters.
const TEXT_MAX_CHARS: usize = 500;

pub(super) type Findings = BTreeMap<NodeCheck, Vec<String>>;

impl NodeReports {
    /// Replaces the findings of one check. Returns the new ones, which the caller logs.
    pub fn set_findings(&self, check: NodeCheck, texts: impl IntoIterator<Item = String>) -> Vec<String> {
        let shorten = |text: String| text.chars().take(TEXT_MAX_CHARS).collect::<String>();
        let mut texts: Vec<String> = texts.into_iter().take(FINDINGS_MAX).map(shorten).collect();
        let known = self.own.findings.lock().insert(check, texts.clone()).unwrap_or_default();
        texts.retain(|text| !known.contains(text));
        texts
    }

    /// Returns the current findings of all checks.
    pub fn findings(&self) -> Vec<CheckFinding> {
        let mut all = Vec::new();
        for (check, texts) in self.own.findings.lock().iter() {
            all.extend(texts.iter().map(|text| CheckFinding { check: *check as i32, text: text.clone() }));
        }
        if let lead_s @ 1.. = self.own.sources.clock.lead_ms().div_ceil(1000) {
            let text = format!("the cluster time is {lead_s} s ahead of the clocks of most nodes");
            all.push(CheckFinding { check: NodeCheck::Time as i32, text });
        }
        all
    }

    /// Returns the nodes whose files are gone, as far as this node knows as the meta leader.
    pub(super) fn nodes_without_files(&self) -> Vec<NodeId> {
        let is_about_files = |finding: &CheckFinding| finding.check() == NodeCheck::Files;
        let own = self.own.sources.disk_space.has_lost_files().then(|| self.node());
        let received = self.received.lock();
        let others = received.evidence.values().filter(|it| it.findings.iter().any(is_about_files));
        others.map(|it| NodeId(it.node)).chain(own).collect()
    }
}
