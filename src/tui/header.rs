//! The first line of a frame: the cluster, the user, whether changes are allowed, and the age of the data.
//!
//! In an outage the line is red, and a second red line gives the next step.

use nodenomad_view::{escape, humanize};
use ratatui::style::{Color, Modifier, Style};
use ratatui::text::{Line, Span};

use super::app::{App, Freshness};
use super::theme::{MUTED, SELECTED, STRONG, Severity, SeverityStyle};
use super::widgets::fitted;

/// White on red. It is reversed, so that it also stands out without colours.
const ALARM: Style = SELECTED.add_modifier(Modifier::BOLD).fg(Color::Indexed(160)).bg(Color::Indexed(231));
/// The maximum widths of the cluster's and the user's name.
const NAME_COLUMNS: usize = 22;
const USER_COLUMNS: usize = 12;

/// A state in which requests fail.
pub struct Outage<'a> {
    label: String,
    next_step: &'a str,
}

impl Outage<'_> {
    pub fn of(app: &App) -> Option<Outage<'_>> {
        let model = app.view_model()?;
        let health = &model.health;
        let (label, next_step) = match health.outage() {
            _ if matches!(app.age(), Freshness::Stale(_)) => ("NO RESPONSE".to_owned(), "nomad doctor"),
            Some(outage) => ("NO QUORUM".to_owned(), outage.hint.as_str()),
            // A split also leaves a shard without a leader for a moment.
            None if health.leaderless > 0 && health.nodes_up < health.nodes => {
                (humanize::counted(health.leaderless, "SHARD DOWN", "SHARDS DOWN"), "nomad doctor")
            }
            None => return None,
        };
        Some(Outage { label, next_step })
    }

    pub fn next_step(&self, width: u16) -> Span<'static> {
        Span::styled(fitted(&format!("next: {}", self.next_step), width.into()), ALARM)
    }
}

pub fn line(app: &App, width: u16) -> Line<'static> {
    let (options, outage, age) = (&app.options, Outage::of(app), freshness(app));
    let name = escape::short(options.name.as_bytes(), NAME_COLUMNS);
    let mut parts = vec![Span::styled(name, STRONG)];
    parts.extend(outage.iter().map(|outage| Span::raw(format!("✖ {}", outage.label))));
    parts.push(Span::raw(format!("user {}", escape::short(options.user.as_bytes(), USER_COLUMNS))));
    parts.push(match options.allows_changes {
        true => Span::styled("changes allowed", Severity::Warning.style().patch(STRONG)),
        false => Span::styled("read-only", MUTED),
    });
    // The program's name takes only the space that these parts leave.
    let available = usize::from(width).saturating_sub(age.width() + 1);
    let program = Span::styled("nomad top", MUTED);
    if parts.iter().map(|part| part.width() + 2).sum::<usize>() + program.width() <= available {
        parts.insert(0, program);
    }
    if let Some(model) = app.view_model().filter(|_| !matches!(app.age(), Freshness::Stale(_))) {
        let health = &model.health;
        let nodes = format!("{} of {} up", health.nodes_up, humanize::counted(health.nodes, "node", "nodes"));
        parts.push(Span::styled(nodes, model.state().style()));
        parts.push(Span::raw(humanize::counted(health.shards, "shard", "shards")));
        parts.push(Span::raw(humanize::counted(model.replicas, "replica", "replicas")));
    }
    let mut line = Line::default();
    for part in parts {
        if line.width() + part.width() > available && line.width() > 0 {
            break;
        }
        line.spans.extend([part, Span::raw("  ")]);
    }
    line.spans.pop();
    line.spans.extend([Span::raw(" ".repeat(available.saturating_sub(line.width()) + 1)), age]);
    if outage.is_some() { Line::from(Span::styled(line.to_string(), ALARM)) } else { line }
}

fn freshness(app: &App) -> Span<'static> {
    match app.age() {
        Freshness::Waiting => Span::styled("connecting", MUTED),
        Freshness::Forbidden => Span::styled("keys and commands only", MUTED),
        Freshness::Live if app.view_model().is_some_and(|model| model.unknown().is_some()) => {
            Span::styled("partial", Severity::Warning.style())
        }
        Freshness::Live => Span::styled("live", Severity::Good.style()),
        Freshness::Frozen => Span::styled(" frozen ", SELECTED),
        Freshness::Stale(age) => {
            Span::raw(format!("{} old", humanize::short_duration(age.as_millis() as u64)))
        }
    }
}
