//! Migration plans: a dry run that shows which replicas a drain, join, rebalance or move would affect.

use crate::output::failure::Failure;
use crate::output::ui::Ui;
use crate::output::{format, table};
use nodenomad_model::id::{NodeId, ShardId};
use nodenomad_view::plan::{ChangeView, PlanView};

const HEADER: [&str; 6] = ["SHARD", "FROM", "TO", ">BYTES", ">MAY FAIL", "REASON"];
/// A change of a class or a label that copies more than this many bytes needs confirmation.
const UNCONFIRMED_MAX_BYTES: u64 = 1 << 30;

/// Prints the plan.
pub fn show(plan: &PlanView, ui: &Ui) -> Result<(), Failure> {
    let raw = || plan.changes.iter().map(|change| format!("s{}\n", change.shard)).collect();
    ui.show(plan, || page(plan, ui.columns()), raw)
}

/// Asks before a change that makes the cluster copy much data. Returns false if the user declines.
pub fn confirm_if_large(plan: &PlanView, ui: &Ui) -> Result<bool, Failure> {
    match plan.bytes > UNCONFIRMED_MAX_BYTES {
        true => ui.confirm(&format!("This moves replicas ({}). Continue?", plan.summary())),
        false => Ok(true),
    }
}

/// Reports the moves that the cluster has started by itself, if there are any.
pub fn announce(plan: &PlanView, ui: &Ui) {
    if !plan.changes.is_empty() {
        ui.note(&format!("replicas are moving: {}; to follow them: nomad migrate ls", plan.summary()));
    }
}

/// Formats the plan as a table with a summary.
pub fn page(plan: &PlanView, columns: Option<u16>) -> String {
    let reasons = plan.sentences.join("\n");
    if plan.changes.is_empty() {
        return match reasons.is_empty() {
            true => "nothing would move".to_owned(),
            false => format!("no replica would move now\n{reasons}"),
        };
    }
    let rows = plan.changes.iter().map(row).collect();
    let mut page = table::render(columns, &HEADER, rows);
    page.push_str(&format!("\n{}\n", plan.summary()));
    for space in &plan.room {
        page.push_str(&format!("{}\n", space.summary()));
    }
    page + &reasons
}

fn row(change: &ChangeView) -> Vec<String> {
    let node = |node: Option<u64>| node.map_or("-".to_owned(), |node| NodeId(node).to_string());
    vec![
        ShardId(change.shard).to_string(),
        node(change.source),
        node(change.target),
        format::size(change.bytes),
        change.may_fail.to_string(),
        change.reason.clone(),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;
    use nodenomad_net::wire::{NodeDiskSpace, Plan, PlannedChange};

    fn plan(changes: &[(u64, u64, u64, u64)]) -> Plan {
        let change = |(shard, from_node, to_node, bytes): &(u64, u64, u64, u64)| PlannedChange {
            shard: *shard,
            from_node: *from_node,
            to_node: *to_node,
            reason: "drain".to_owned(),
            bytes: *bytes,
            margin: 1,
        };
        Plan {
            changes: changes.iter().map(change).collect(),
            room: vec![NodeDiskSpace { node: 4, free_bytes: 1 << 30, needed_bytes: 2 << 30 }],
            bytes_per_s: 0,
            concurrent: 8,
            made_for: String::new(),
        }
    }

    #[test]
    fn plan_reports_insufficient_disk_space() {
        let page_of = |changes| page(&PlanView::new(&plan(changes)), Some(80));
        let page = page_of(&[(1, 2, 4, 2 << 30), (2, 2, 0, 0)][..]);
        assert!(page.contains("n4 needs 2.0 GiB and has 1.0 GiB available: not enough"), "{page}");
        assert!(page.contains("2 changes, 2.0 GiB to copy"), "{page}");
        assert!(page.lines().all(|line| line.chars().count() <= 80), "{page}");
        assert_eq!(page_of(&[]), "nothing would move");
    }

    #[test]
    fn plan_ends_with_the_reasons_even_without_moves() {
        for plan in [plan(&[]), plan(&[(1, 2, 4, 0)])] {
            let view = PlanView { sentences: vec!["n2 is busy.".to_owned()], ..PlanView::new(&plan) };
            assert!(page(&view, None).ends_with("\nn2 is busy."));
        }
    }
}
