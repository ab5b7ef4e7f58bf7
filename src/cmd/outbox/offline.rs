//! Exports the undelivered writes from the data directory of a node that cannot deliver them any more.

use std::path::Path;

use nodenomad_admin::outbox::WriteView;
use nodenomad_machine::disk::encrypted::WrappingKey;
use nodenomad_machine::member::Member;
use nodenomad_net::wire::LaneOperation;
use nodenomad_outbox::lane_file::{self, LaneName};
use serde::Serialize;

use super::listing::write_text;
use crate::cluster::data_dir;
use crate::output::failure::Failure;
use crate::output::format;
use crate::output::ui::Ui;

#[derive(Serialize)]
struct PendingView {
    lane: String,
    /// `possibly delivered`, because only the cluster knows a lane's progress, or `lost`.
    state: &'static str,
    accepted_ms: Option<u64>,
    user: Option<String>,
    write: Option<WriteView>,
}

fn read(dir: &Path, keys: &[WrappingKey]) -> Result<Vec<(LaneName, Option<LaneOperation>)>, Failure> {
    let disk = data_dir::open(dir, keys, None)?;
    let unreadable = |error| Failure::from_io(format!("cannot read the outbox in {}", dir.display()), &error);
    if Member::load(&disk).map_err(unreadable)?.is_none() {
        return Err(data_dir::not_a_node(dir).because("it has no member.json"));
    }
    lane_file::export(&*disk).map_err(unreadable)
}

pub(super) fn list(ui: &Ui, dir: &Path, keys: &[WrappingKey]) -> Result<(), Failure> {
    let view = |(lane, operation): (LaneName, Option<LaneOperation>)| PendingView {
        lane: lane.to_string(),
        state: if operation.is_some() { "possibly delivered" } else { "lost" },
        accepted_ms: operation.as_ref().map(|operation| operation.accepted_ms),
        write: operation.as_ref().and_then(|operation| operation.write.clone()).map(WriteView::new),
        user: operation.and_then(|operation| operation.user),
    };
    let pending: Vec<PendingView> = read(dir, keys)?.into_iter().map(view).collect();
    let text = |pending: &PendingView| write_text(pending.write.as_ref());
    let row = |pending: &PendingView| {
        let accepted = pending.accepted_ms.map_or("-".to_owned(), format::datetime);
        vec![pending.lane.clone(), accepted, text(pending), pending.state.to_owned()]
    };
    ui.list(&pending, &["LANE", "ACCEPTED", "WRITE", "STATE"], row, text)
}

/// Warns if a directory has writes that a recovery of its shards does not include.
pub fn warn_if_pending(ui: &Ui, dir: &Path, keys: &[WrappingKey]) {
    match read(dir, keys).map(|pending| pending.len()) {
        Ok(0) => {}
        Ok(count) => ui.warn(&format!(
            "the outbox in {dir} has accepted writes that may be missing from the recovered data ({count}); to \
             export them: nomad outbox ls --data {dir} -o jsonl",
            count = format::count(count as u64),
            dir = dir.display(),
        )),
        Err(failure) => ui.warn(&failure.one_line()),
    }
}
