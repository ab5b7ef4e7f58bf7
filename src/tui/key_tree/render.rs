//! Draws the key tree: the folder on the left, the selected key on the right, and a prompt or a warning below them.
//!
//! The largest entries take the right side if a folder is selected, and otherwise the space below the shorter pane.

use ratatui::buffer::Buffer;
use ratatui::layout::Rect;
use ratatui::text::{Line, Span};

use super::edit::{Draft, Stage};
use super::state::{KeyTree, Viewer};
use crate::columns::Column;
use crate::component::Hint;
use crate::grid;
use crate::list::Sorting;
use crate::theme::{MUTED, SELECTED, STRONG, Severity, SeverityStyle};
use crate::widgets::{self, LineWriter, char_width, pane, tail};
use nodenomad_admin::sizes::{Kind, figures};
use nodenomad_view::browse::folder::Entry;
use nodenomad_view::{escape, humanize};

/// How long a key is marked after a write.
const RECENT_MS: u64 = 5000;
/// The largest entries appear below another pane only if they get this many lines.
const RANKING_LINES_MIN: usize = 5;
const COLUMNS: &[Column] =
    &[Column::text("  NAME", 12, 0).growing(), Column::text("TYPE/SIZE", 10, 1), Column::number("TTL", 4, 2)];
const HINTS: &[Hint] = &[
    Hint::new("enter", "open", "open the folder, or enlarge the value"),
    Hint::new("esc", "back", "return to the list, or to the parent folder"),
    Hint::new("/", "find", "go to a key or prefix"),
    Hint::new("o", "by size", "order the folders and keys by size"),
    Hint::new("e", "edit", "edit the value in $EDITOR").changing(),
    Hint::new("[ ]", "versions", "show the previous or the next version"),
    Hint::new("s", "shard", "select the key's shard in the grid"),
    Hint::new("n", "", "show the next page of a collection"),
    Hint::new("y", "", "copy the key"),
];
const RANKING_HINTS: &[Hint] = &[
    Hint::new("enter", "open", "open the folder, or go to the key"),
    Hint::new("esc", "back", "return to the parent folder"),
    Hint::new("o", "by name", "order the folders and keys by name"),
    Hint::new("y", "copy", "copy the name"),
];
const TYPING_HINTS: &[Hint] =
    &[Hint::new("enter", "go", "go to the key or prefix"), Hint::new("esc", "cancel", "close the prompt")];

impl KeyTree {
    pub fn hints(&self) -> &'static [Hint] {
        match self.input {
            Some(_) => TYPING_HINTS,
            None if self.ranking.is_open => RANKING_HINTS,
            None => HINTS,
        }
    }

    /// How many lines the tree can fill. An edit and an enlarged value take all.
    pub fn lines(&self, width: u16) -> usize {
        let right = width - width / 2;
        let body = match &self.viewer {
            _ if self.changed_draft().is_some() => return usize::MAX,
            _ if self.ranking.is_open => self.ranking.lines(width),
            Some(Viewer { is_open: true, .. }) => return usize::MAX,
            Some(viewer) => self.folder_lines().max(self.viewer_lines(viewer, right)),
            None => self.folder_lines().max(self.ranking.lines(right)),
        };
        let warning = if matches!(self.status, Some(Err(_))) { 3 } else { 0 };
        body + warning + usize::from(self.input.is_some())
    }

    fn folder_lines(&self) -> usize {
        self.window.entries.len() + 3
    }

    fn viewer_lines(&self, viewer: &Viewer, width: u16) -> usize {
        let columns = usize::from(width).saturating_sub(2);
        let text = match &viewer.content {
            None => return self.viewer_height.get().max(3),
            Some(Err(message)) => widgets::wrap(message, columns, 0).len(),
            Some(Ok(content)) => {
                let has_pages = content.next.is_some() || viewer.request.cursor != 0;
                wrap(&content.lines, columns).len() + 2 + usize::from(has_pages)
            }
        };
        self.viewer_height.set(text + 2 + usize::from(!viewer.newer.is_empty()));
        self.viewer_height.get()
    }

    pub fn draw(&self, buffer: &mut Buffer, area: Rect) {
        let footer = self.footer(&LineWriter::new(buffer, area));
        let footer_height = footer.len().min(usize::from(area.height)) as u16;
        let body = Rect { height: area.height - footer_height, ..area };
        let mut writer = LineWriter::new(buffer, Rect { y: body.bottom(), height: footer_height, ..area });
        for line in footer {
            writer.line(line);
        }
        let mut left = Rect { width: body.width / 2, ..body };
        let mut right = Rect { x: left.right(), width: body.width - left.width, ..body };
        match &self.viewer {
            _ if self.ranking.is_open => return self.ranking.draw(buffer, body, &self.ranked_prefix()),
            Some(viewer) if viewer.is_open => return self.draw_viewer(viewer, buffer, body),
            Some(viewer) => {
                let (folder, value) = (self.folder_lines(), self.viewer_lines(viewer, right.width));
                let (shorter, lines) = if folder < value { (&mut left, folder) } else { (&mut right, value) };
                if usize::from(body.height) >= lines + RANKING_LINES_MIN {
                    shorter.height = lines as u16;
                    let rest = Rect { y: shorter.bottom(), height: body.height - shorter.height, ..*shorter };
                    self.ranking.draw(buffer, rest, &self.ranked_prefix());
                }
                self.draw_viewer(viewer, buffer, right);
            }
            None => self.ranking.draw(buffer, right, &self.ranked_prefix()),
        }
        self.draw_folder(buffer, left);
    }

    fn footer(&self, writer: &LineWriter<'_>) -> Vec<Line<'static>> {
        let warning = |text: String| {
            let lines = writer.wrap(&format!("{} {text}", Severity::Warning.symbol()), 2);
            lines.into_iter().map(|line| Line::from(Span::styled(line, STRONG)))
        };
        let mut lines: Vec<Line<'static>> = Vec::new();
        if let Some(Err(message)) = &self.status {
            let problem =
                if self.selected().is_some() { "The list is stale" } else { "Cannot list the keys" };
            lines.extend(warning(format!("{problem}: {message}")));
        }
        if let Some(draft) = self.changed_draft() {
            let key = escape::short(&draft.request.key, 40);
            if let Stage::Unsaved(reason) = &draft.stage {
                lines.extend(warning(format!("{key} is not saved: {reason}")));
                lines.extend(difference(draft, writer.rest()));
                lines.push(Line::styled("Save your text? w writes it, e edits it, D discards it.", STRONG));
            } else {
                lines.push(Line::from(format!("Saving {key}…")));
            }
        }
        if let Some(input) = &self.input {
            let label = Span::styled("Go to key or prefix: ", STRONG);
            let columns = usize::from(writer.rest().width).saturating_sub(label.width() + 1);
            let typed = Span::raw(tail(&escape::value(input.as_bytes()), columns));
            lines.push(Line::from(vec![label, typed, Span::styled(" ", SELECTED)]));
        }
        lines
    }

    fn draw_folder(&self, buffer: &mut Buffer, area: Rect) {
        let entries = &self.window.entries;
        let more = if self.window.has_earlier || self.window.has_later { "+" } else { "" };
        let count = if entries.is_empty() { String::new() } else { format!(" ({}{more})", entries.len()) };
        let folder = tail(&escape::cell(&self.request.folder), usize::from(area.width).saturating_sub(16));
        let inside = pane(buffer, area, &(format!("Keys {folder}").trim_end().to_owned() + &count));
        if !entries.is_empty() {
            let row = |at: usize| self.cells(&entries[at]);
            return grid::draw(
                buffer,
                inside,
                COLUMNS,
                Sorting::by(0),
                self.selected_row(),
                entries.len(),
                row,
            );
        }
        let text = match self.status {
            None => "Loading…",
            Some(Ok(())) => "This folder has no keys.",
            Some(Err(_)) => "",
        };
        LineWriter::new(buffer, inside).text(text, 0);
    }

    fn cells(&self, entry: &Entry) -> Vec<Line<'static>> {
        let now_ms = self.window.now_ms;
        let name = match entry.name.strip_prefix(&self.request.folder[..]) {
            None | Some([]) => escape::cell(&entry.name),
            Some(segment) => escape::cell(segment),
        };
        let name = match entry.stamp {
            None => Span::styled(format!("▸ {name}"), STRONG),
            Some(stamp) if now_ms < stamp.ms() + RECENT_MS => {
                Span::styled(format!("● {name}"), Severity::Busy.style())
            }
            Some(_) => Span::raw(format!("  {name}")),
        };
        let ttl = entry.expires_at_ms.map(|at_ms| humanize::short_duration(at_ms.saturating_sub(now_ms)));
        let measured =
            self.ranking.entries().iter().find(|it| it.kind == Kind::Folder && it.name == entry.name);
        let kind = measured.map_or(entry.type_name().to_owned(), |it| figures(it.size)[0].clone());
        vec![name.into(), kind.into(), ttl.unwrap_or_default().into()]
    }

    fn draw_viewer(&self, viewer: &Viewer, buffer: &mut Buffer, area: Rect) {
        let title = tail(&escape::cell(&viewer.request.key), usize::from(area.width).saturating_sub(4));
        let inside = pane(buffer, area, &title);
        let mut writer = LineWriter::new(buffer, inside);
        if !viewer.newer.is_empty() {
            let steps = humanize::counted(viewer.newer.len() as u64, "version", "versions");
            writer.line(Span::styled(format!("{steps} back; ] goes forward"), STRONG));
        }
        let content = match &viewer.content {
            None => return writer.line("Loading…"),
            Some(Err(message)) => return writer.text(message, 0),
            Some(Ok(content)) => content,
        };
        let age = humanize::short_duration(self.window.now_ms.saturating_sub(content.stamp.ms()));
        writer.line(Span::styled(format!("{}, written {age} ago", content.summary), MUTED));
        if content.next.is_some() || viewer.request.cursor != 0 {
            let page = if content.next.is_some() { "next" } else { "first" };
            writer.line(Span::styled(format!("n shows the {page} page"), MUTED));
        }
        writer.skip();
        let lines = wrap(&content.lines, usize::from(inside.width));
        let height = usize::from(writer.rows_left());
        viewer.scroll.set(viewer.scroll.get().min(lines.len().saturating_sub(height)));
        for line in lines.into_iter().skip(viewer.scroll.get()).take(height) {
            writer.line(line);
        }
    }
}

/// Shows what a draft removes and adds. A long difference loses its middle, because both of its ends are changes.
fn difference(draft: &Draft, area: Rect) -> Vec<Line<'static>> {
    let half = usize::from(area.height / 6).max(1);
    let mut lines = Vec::new();
    for (side, (sign, severity)) in
        draft.difference().iter().zip([('-', Severity::Bad), ('+', Severity::Good)])
    {
        let mut rows = wrap(side, usize::from(area.width).saturating_sub(2).max(2));
        let omitted = format!("… {} more lines …", rows.len().saturating_sub(2 * half));
        if rows.len() > 2 * half + 1 {
            rows.drain(half + 1..rows.len() - half);
            rows[half] = &omitted;
        }
        lines.extend(rows.iter().map(|row| Line::styled(format!("{sign} {row}"), severity.style())));
    }
    lines
}

/// Breaks lines between any two characters, so that the spaces of a value are kept.
fn wrap(lines: &[String], columns: usize) -> Vec<&str> {
    let mut wrapped = Vec::new();
    for line in lines {
        let mut start = 0;
        let mut used = 0;
        for (at, c) in line.char_indices() {
            let width = char_width(c);
            if used + width > columns {
                wrapped.push(&line[start..at]);
                start = at;
                used = 0;
            }
            used += width;
        }
        wrapped.push(&line[start..]);
    }
    wrapped
}
