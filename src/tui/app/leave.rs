//! What is said when somebody leaves: three lines that stay on the terminal.

use std::time::Duration;

use crate::spell;

use super::App;

impl App {
    /// What was watched for so long, in three lines; nothing if nobody ever answered.
    pub fn summary(&self, watched: Duration) -> String {
        let Some(picture) = &self.live else { return String::new() };
        let (health, busiest) = (&picture.health, self.trend.busiest);
        let ended = picture.migrations.iter().filter(|one| one.is_settled()).count();
        let plural = |count: usize, one: &str, many: &str| match count {
            1 => format!("1 {one}"),
            count => format!("{} {many}", spell::count(count as u64)),
        };
        let first = picture.remarks.first().map_or(String::new(), |remark| remark.text.clone());
        format!(
            "{} for {}: {} of {} nodes up; {first}\nmost at a time: {} reads and {} writes a second\n{}, {} within a day; the same as text: nomad top --once",
            self.options.name,
            spell::span(watched.as_secs() * 1000),
            health.nodes_up,
            health.nodes,
            spell::count(busiest.reads),
            spell::count(busiest.writes),
            plural(self.trend.leaders_changed(), "change of leader", "changes of leader"),
            plural(ended, "migration ended", "migrations ended"),
        )
    }
}
