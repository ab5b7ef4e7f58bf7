//! Formats migrations as table rows and detail pages.

use nodenomad_model::id::{MigrationId, NodeId, ShardId};
use nodenomad_model::jobs::job::migration::Stage;
use nodenomad_model::reports::state::MigrationState;

use crate::output::{format, table};

pub use nodenomad_view::migration::{MigrationView, stages};

pub const HEADER: [&str; 8] = ["ID", "SHARD", "FROM", "TO", "STAGE", "STATE", ">DONE", "REASON"];

pub fn row(view: &MigrationView) -> Vec<String> {
    let done = match view.bytes_total {
        0 => "-".to_owned(),
        total => format!("{}%", (view.bytes_done as f64 * 100.0 / total as f64) as u64),
    };
    vec![
        MigrationId(view.id).to_string(),
        ShardId(view.shard).to_string(),
        NodeId(view.source).to_string(),
        NodeId(view.target).to_string(),
        view.stage.to_string(),
        view.state.to_string(),
        done,
        view.reason.clone().unwrap_or_default(),
    ]
}

pub fn page(view: &MigrationView) -> String {
    let ended = view.ended_at_ms.map_or("-".to_owned(), format::datetime);
    let left = view.seconds_left.map_or("-".to_owned(), |seconds| format::format_duration(seconds * 1000));
    let pause = view.write_pause_us.map_or("-".to_owned(), |us| format::format_duration(us.div_ceil(1000)));
    let undo = match view.undo_left_ms {
        0 => "-".to_owned(),
        ms => format!(
            "for another {}: nomad migrate undo {}",
            format::format_duration(ms),
            MigrationId(view.id)
        ),
    };
    let rate = match (view.stage, view.state) {
        (Stage::Transfer, MigrationState::Running) => format!("{}/s", format::size(view.bytes_per_s)),
        _ => "-".to_owned(),
    };
    let verification = view.digests.map(|_| view.progress_text()).or_else(|| view.check_text());
    table::pairs(&[
        ("migration", MigrationId(view.id).to_string()),
        ("shard", ShardId(view.shard).to_string()),
        ("from", NodeId(view.source).to_string()),
        ("to", NodeId(view.target).to_string()),
        ("stages", stages(view)),
        ("state", view.state.to_string()),
        ("reason", view.reason.clone().unwrap_or_else(|| "-".to_owned())),
        ("copied", view.copied()),
        ("rate", rate),
        ("time left", left),
        ("verification", verification.unwrap_or_else(|| "-".to_owned())),
        ("longest write pause", pause),
        ("client impact", view.latency_summary().unwrap_or_else(|| "-".to_owned())),
        ("undo", undo),
        ("started", format::datetime(view.started_at_ms)),
        ("ended", ended),
    ])
}
