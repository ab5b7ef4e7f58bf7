//! The three-line summary that the monitor prints when it exits.

use std::time::Duration;

use nodenomad_view::humanize;

use super::App;

impl App {
    /// Summarizes a session that lasted for `watched`, in three lines. Returns an empty string if no response
    /// ever arrived.
    pub fn summary(&self, watched: Duration) -> String {
        let Some(model) = &self.live else { return String::new() };
        let (health, busiest) = (&model.health, self.history.peak);
        let ended = model.migrations.iter().filter(|migration| migration.is_settled()).count();
        let first = model.messages.iter().find(|remark| !remark.is_standing_advice());
        let first = first.map_or(String::new(), |remark| remark.text.clone());
        format!(
            "{} for {}: {} of {} up; {first}\npeak load: {} and {} per second\n{}, {} in \
             the last day; for text output: nomad top --once",
            self.options.name,
            humanize::format_duration(watched.as_secs() * 1000),
            health.nodes_up,
            humanize::counted(health.nodes, "node", "nodes"),
            humanize::counted(busiest.reads, "read", "reads"),
            humanize::counted(busiest.writes, "write", "writes"),
            humanize::counted(self.history.leader_changes() as u64, "leader change", "leader changes"),
            humanize::counted(ended as u64, "migration ended", "migrations ended"),
        )
    }
}
