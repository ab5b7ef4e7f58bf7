//! The key tree, with responses from a sorted list of entries.

use bytes::Bytes;
use crossterm::event::KeyCode;
use nodenomad_admin::sizes::{self, Kind, Sizes};
use nodenomad_model::clock::time::Timestamp;
use nodenomad_net::rng::Rng;
use nodenomad_net::wire::Size;
use nodenomad_view::browse::folder::{Entry, EntryKind};
use nodenomad_view::browse::text::value_lines;
use ratatui::buffer::Buffer;
use ratatui::layout::Rect;

use super::requests::{Content, Position, SaveOutcome, Update, Window};
use super::state::{KeyTree, VERSIONS_MAX};
use crate::component::Reaction;

/// The entries on each side of an anchor.
const SIDE: usize = 32;

fn key(name: &str) -> Entry {
    Entry { kind: EntryKind::Value, stamp: Some(Timestamp(9)), ..Entry::folder(name.to_owned().into()) }
}

/// The response to the next request. The value of each key is its name.
fn response(tree: &KeyTree, all: &[Entry]) -> Update {
    if let Some(request) = tree.content_request() {
        let content = Content {
            stamp: request.at.unwrap_or(Timestamp(9)),
            lines: value_lines(&request.key),
            value: Some(request.key.clone()),
            ..Content::default()
        };
        return Update::Content(request.clone(), Ok(content));
    }
    if tree.status.is_some() && tree.ranking.sizes.is_none() {
        // The last entry is the largest.
        let entries = all.iter().enumerate().rev().map(|(n, entry)| sizes::Entry {
            kind: if entry.is_folder() { Kind::Folder } else { Kind::Key },
            name: entry.name.clone(),
            size: Size { bytes: n as u64 + 1, keys: 1, is_estimate: entry.is_folder() },
        });
        let sizes = Sizes { entries: entries.collect(), ..Sizes::default() };
        return Update::Sizes(tree.ranked_prefix(), Ok(sizes));
    }
    let at = match &tree.request.anchor {
        Position::First => 0,
        Position::At(name) => all.partition_point(|entry| entry.name < *name),
        Position::Last => all.len(),
    };
    let entries = all[at.saturating_sub(SIDE)..all.len().min(at + SIDE)].to_vec();
    let window = Window { entries, has_earlier: at > SIDE, has_later: at + SIDE < all.len(), now_ms: 0 };
    Update::Window(tree.request.clone(), Ok(window))
}

fn load(tree: &mut KeyTree, all: &[Entry]) {
    while tree.is_loading() {
        let update = response(tree, all);
        tree.apply(update);
    }
}

fn loaded(all: &[Entry]) -> KeyTree {
    let mut tree = KeyTree::default();
    load(&mut tree, all);
    tree
}

/// A tree of these folders and keys, and a ranking of these names and sizes. The first key has this value.
pub(crate) fn measured(names: &[&str], largest: &[(&str, u64)], value: &str) -> KeyTree {
    let is_folder = |name: &str| name.ends_with(['/', ':']);
    let entry = |name: &str| if is_folder(name) { Entry::folder(name.to_owned().into()) } else { key(name) };
    let mut tree = loaded(&Vec::from_iter(names.iter().copied().map(entry)));
    let entries = Vec::from_iter(largest.iter().map(|&(name, bytes)| sizes::Entry {
        kind: if is_folder(name) { Kind::Folder } else { Kind::Key },
        name: name.to_owned().into(),
        size: Size { bytes, keys: if is_folder(name) { bytes / 500 } else { 1 }, is_estimate: false },
    }));
    let total: Size = entries.iter().map(|entry| entry.size).sum();
    tree.ranking.sizes = Some(Ok(Sizes { entries, total, disks: Vec::new() }));
    if let Some(viewer) = &mut tree.viewer {
        let lines = value.lines().map(str::to_owned).collect();
        viewer.content = Some(Ok(Content { summary: "text".to_owned(), lines, ..Content::default() }));
    }
    tree
}

fn press(tree: &mut KeyTree, keys: &str) -> Reaction {
    let code = |c| if c == '\n' { KeyCode::Enter } else { KeyCode::Char(c) };
    keys.chars().fold(Reaction::Ignored, |_, c| tree.handle_key(code(c).into()))
}

fn screen(tree: &KeyTree, width: u16, height: u16) -> String {
    let area = Rect::new(0, 0, width, height);
    let mut buffer = Buffer::empty(area);
    tree.draw(&mut buffer, area);
    buffer.content.iter().map(|cell| cell.symbol()).collect()
}

#[test]
fn the_selection_moves_through_many_windows_as_through_one_list() {
    let all: Vec<Entry> = (0..500).map(|n| key(&format!("k{n:03}"))).collect();
    let mut tree = loaded(&all);
    let rng = Rng::from_seed(1);
    let mut row: usize = 0;
    for _ in 0..1000 {
        let number = rng.between(0, 499) as usize;
        let (keys, target) = match rng.between(0, 30) {
            0 => ("g".to_owned(), 0),
            1 => ("G".to_owned(), 499),
            2 => (format!("/k{number:03}\n"), number),
            3..15 => ("k".repeat(number % 20), row.saturating_sub(number % 20)),
            _ => ("j".repeat(number % 20), (row + number % 20).min(499)),
        };
        row = target;
        press(&mut tree, &keys);
        load(&mut tree, &all);
        assert_eq!(tree.selected(), Some(&all[row]), "{keys}");
        assert!(tree.window.entries.len() <= 2 * SIDE);
    }
}

#[test]
fn responses_to_abandoned_requests_are_ignored() {
    let all = [key("a"), key("b")];
    let mut tree = loaded(&all);
    let window = response(&tree, &all);
    press(&mut tree, "j");
    let content = response(&tree, &all);
    press(&mut tree, "k");
    tree.apply(content);
    assert!(matches!(press(&mut tree, "e"), Reaction::Note(_)));
    press(&mut tree, "//x/y/z\n");
    tree.apply(window);
    assert!(tree.selected().is_none() && tree.request.folder == "/x/y/");
    press(&mut tree, "h");
    assert!(tree.request.folder == "/x/" && tree.request.anchor == Position::At("/x/y/".into()));
}

#[test]
fn a_write_reloads_the_value_unless_an_earlier_version_is_shown() {
    let all = [key("a")];
    let changed = [Entry { stamp: Some(Timestamp(10)), ..key("a") }];
    let mut tree = loaded(&all);
    tree.apply(response(&tree, &all));
    assert!(!tree.is_loading());
    tree.apply(response(&tree, &changed));
    assert!(tree.is_loading());
    press(&mut tree, "[");
    assert_eq!(tree.content_request().unwrap().at, Some(Timestamp(8)));
    load(&mut tree, &changed);
    tree.apply(response(&tree, &changed));
    assert!(!tree.is_loading() && matches!(press(&mut tree, "e"), Reaction::Note(_)));
    press(&mut tree, "]");
    assert_eq!(tree.content_request().unwrap().at, None);
}

#[test]
fn an_edit_gains_no_newline_and_survives_a_conflict() {
    let mut tree = loaded(&[key("a"), key("b")]);
    press(&mut tree, "e");
    tree.edited(Ok(b"a\n".to_vec()));
    assert_eq!(tree.save_request(), None);
    press(&mut tree, "e");
    tree.edited(Ok(b"mine\n".to_vec()));
    assert!(tree.save_request().is_none() && screen(&tree, 80, 21).contains("+ mine"));
    press(&mut tree, "w");
    assert_eq!(tree.save_request().unwrap().expected, Some(Bytes::from("a")));
    tree.apply(Update::Save(SaveOutcome::Conflict(Some("theirs".into()))));
    assert!(["changed during your edit", "- theirs"].iter().all(|text| screen(&tree, 80, 21).contains(text)));
    assert_eq!(press(&mut tree, "je"), Reaction::Edit(b"mine".to_vec()));
    tree.edited(Ok(b"mine".to_vec()));
    assert!(tree.save_request().is_none() && tree.unsaved_edit().unwrap().ends_with("mine"));
    press(&mut tree, "w");
    let retry = tree.save_request().unwrap();
    assert!(retry.key == "a" && retry.text == "mine" && retry.expected == Some(Bytes::from("theirs")));
    tree.apply(Update::Save(SaveOutcome::Saved));
    assert_eq!(tree.unsaved_edit(), None);
}

#[test]
fn an_edit_keeps_a_final_carriage_return() {
    let mut tree = loaded(&[key("a\r")]);
    press(&mut tree, "e");
    tree.edited(Ok(b"a\r\n".to_vec()));
    assert_eq!(tree.save_request(), None);
}

#[test]
fn control_characters_stay_text_at_every_size() {
    let mut tree = loaded(&[key("a\x1b[2J\t\u{9b}")]);
    assert_eq!(
        screen(&tree, 80, 21).matches(r"a\x1b[2J\t\u{9b}").count(),
        5,
        "list, title, value, ranking, treemap"
    );
    tree.apply(Update::Window(tree.request.clone(), Err("timed out".to_owned())));
    assert!(screen(&tree, 80, 21).contains("The list is stale"));
    for keys in ["", "o", "o\nG", "/\x1b"] {
        press(&mut tree, keys);
        for (width, height) in [(0, 0), (1, 1), (5, 9), (80, 2), (80, 21)] {
            assert!(!screen(&tree, width, height).contains(char::is_control));
        }
    }
}

#[test]
fn stepping_back_ends_at_the_limit_of_versions() {
    let all = [key("a")];
    let mut tree = loaded(&all);
    tree.viewer.as_mut().unwrap().newer = vec![None; VERSIONS_MAX - 1];
    for expected in [Some(Timestamp(8)), None] {
        press(&mut tree, "[");
        assert_eq!(tree.content_request().and_then(|request| request.at), expected);
        load(&mut tree, &all);
    }
}

#[test]
fn the_order_by_size_leads_to_folders_and_keys() {
    let all = [Entry::folder("a/".into()), key("b"), Entry::folder("c:".into())];
    let mut tree = loaded(&all);
    assert_eq!(screen(&tree, 80, 21).matches("~3 B").count(), 2, "in the list and beside it");
    press(&mut tree, "o\n");
    assert!(tree.request.folder == "c:" && screen(&tree, 80, 21).contains("Measuring"));
    tree.apply(Update::Sizes(Bytes::new(), Err("abandoned".to_owned())));
    assert!(tree.ranking.sizes.is_none());
    press(&mut tree, "h");
    load(&mut tree, &all);
    press(&mut tree, "j\n");
    load(&mut tree, &all);
    assert!(!tree.ranking.is_open && tree.selected() == Some(&all[1]));
}
