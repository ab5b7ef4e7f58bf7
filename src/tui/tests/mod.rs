//! Tests of the monitor without a terminal: snapshots of whole frames, and random event sequences.
//!
//! `INSTA_UPDATE=always cargo test -p nodenomad-tui` regenerates the snapshots in `snapshots/`.

pub mod fixtures;
mod heat_map;
mod incidents;
mod links;
mod ring;
mod timeline;
mod view_model;
mod operating;
mod scale;
mod sparse;

use std::sync::Arc;
use std::time::Duration;

use crossterm::event::{KeyCode, KeyEvent, KeyModifiers, MouseButton, MouseEvent, MouseEventKind};
use proptest::prelude::*;
use ratatui::buffer::Buffer;
use ratatui::layout::Rect;
use tokio::time::Instant;

use super::app::{App, Effect, Event, Options, Sample};
use super::draw::{clickable_areas, draw, lines};
use super::keys::{self, KeyAction};
use super::tabs::Screen;
use super::theme::TerminalCapabilities;
use nodenomad_client::StatusDetails;
use nodenomad_net::wire::{MapReply, MonitorReply, NodeEvidence, ProcessorUse, ReplicaStatus};
use nodenomad_view::jobs::JobView;

const SIZES: [(u16, u16); 6] = [(160, 50), (100, 30), (80, 24), (60, 15), (20, 3), (1, 1)];
const STANDARD_SIZES: [(u16, u16); 2] = [(80, 24), (100, 30)];
const EVERY: Duration = Duration::from_secs(1);

fn app(allows_changes: bool) -> App {
    let options = Options {
        name: "prod".to_owned(),
        user: "ann".to_owned(),
        screen: Screen::Overview,
        allows_changes,
        interval: EVERY,
    };
    App::new(options, Instant::now())
}

fn sample((map, response): (MapReply, MonitorReply)) -> Box<Sample> {
    Box::new(Sample::new(Arc::new(map), response, StatusDetails::default()))
}

fn deliver(app: &mut App, cluster: (MapReply, MonitorReply), now: Instant) {
    app.update(Event::Response(sample(cluster)), now);
}

fn populated_app(allows_changes: bool) -> App {
    let mut app = app(allows_changes);
    app.update(Event::Size(100, 30), Instant::now());
    deliver(&mut app, fixtures::busy(), Instant::now());
    app.update(Event::Clients(Ok(fixtures::clients())), Instant::now());
    app
}

fn press(app: &mut App, keys: &str) -> Option<Effect> {
    let press = |c: char| KeyEvent::from(if c == '\n' { KeyCode::Enter } else { KeyCode::Char(c) });
    keys.chars().filter_map(|c| app.update(Event::Key(press(c)), Instant::now())).last()
}

fn render(app: &App, (width, height): (u16, u16)) -> Buffer {
    let mut buffer = Buffer::empty(Rect::new(0, 0, width, height));
    draw(app, &mut buffer);
    buffer
}

fn frame(app: &App, size: (u16, u16)) -> String {
    lines(&render(app, size))
}

#[tokio::test(start_paused = true)]
async fn every_screen_at_every_size() {
    for screen in Screen::ALL {
        let mut app = populated_app(false);
        sparse::store_last_minute(&mut app);
        press(&mut app, &screen.key().to_string());
        assert_eq!(app.screen, screen);
        let frames = SIZES.map(|size| format!("{}x{}\n{}", size.0, size.1, frame(&app, size)));
        insta::assert_snapshot!(screen.name().to_lowercase(), frames.join("\n"));
    }
}

/// Checks that the screens in the documentation are current. `NODENOMAD_TEST_WRITE=1` regenerates them.
#[tokio::test(start_paused = true)]
async fn screens_in_the_documentation_are_current() {
    let root = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    for (page, screen_key) in [("README.md", "1"), ("docs/monitor.md", "7")] {
        let mut app = populated_app(false);
        press(&mut app, screen_key);
        let current = std::fs::read_to_string(root.join(page)).unwrap();
        let (before, rest) = current.split_once("```text\nnomad top").expect("the page shows the monitor");
        let (_, after) = rest.split_once("\n```\n").expect("the block ends");
        let fresh = format!("{before}```text\n{}\n```\n{after}", frame(&app, (80, 24)).trim_end());
        if std::env::var_os("NODENOMAD_TEST_WRITE").is_some() {
            std::fs::write(root.join(page), &fresh).unwrap();
        } else {
            assert!(fresh == current, "{page} is out of date; refresh with NODENOMAD_TEST_WRITE=1");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn every_key_is_explained() {
    let mut app = populated_app(true);
    press(&mut app, "4?");
    let help = frame(&app, (100, 50));
    for binding in keys::ALL {
        assert!(help.contains(binding.hint.description), "{}", binding.hint.description);
    }
    press(&mut app, "j");
    assert!(!app.shows_help, "any key closes it");
}

#[tokio::test(start_paused = true)]
async fn the_help_fits_into_a_standard_terminal() {
    for (screen, size) in (0..=9).flat_map(|screen| STANDARD_SIZES.map(|size| (screen, size))) {
        let mut app = populated_app(true);
        press(&mut app, &format!("{screen}?"));
        let help = frame(&app, size);
        for binding in keys::ALL.iter().filter(|binding| binding.applies(app.screen)) {
            let is_obvious = matches!(binding.action, KeyAction::Show(_) | KeyAction::Help);
            assert!(
                is_obvious || help.contains(binding.hint.description),
                "{}\n{help}",
                binding.hint.description
            );
        }
    }
}

/// Returns a screen of this cluster in each of the standard sizes.
fn standard_frames(cluster: (MapReply, MonitorReply), keys: &str) -> [String; 2] {
    let mut app = app(false);
    deliver(&mut app, cluster, Instant::now());
    press(&mut app, keys);
    STANDARD_SIZES.map(|size| frame(&app, size))
}

#[tokio::test(start_paused = true)]
async fn nodes_show_background_work_as_shares_of_their_quota() {
    let (map, response) = fixtures::healthy(4, 1);
    let used =
        ProcessorUse { capacity: 0.2, flush: 0.01, compaction: 0.024, copy: 0.066, ..Default::default() };
    let evidence = vec![NodeEvidence { node: 1, processors: Some(used), ..NodeEvidence::default() }];
    let sample = Sample::new(Arc::new(map), response, StatusDetails { evidence, ..StatusDetails::default() });
    let mut app = app(false);
    app.update(Event::Response(Box::new(sample)), Instant::now());
    press(&mut app, "5");
    let text = frame(&app, (130, 30)).split_whitespace().collect::<Vec<_>>().join(" ");
    assert!(text.contains("FLUSH COMPACT COPY MAINT") && text.contains(" 5% 12% 33% 0% n2"), "{text}");
}

#[tokio::test(start_paused = true)]
async fn no_list_of_the_overview_has_an_empty_line() {
    let mut idle = app(false);
    deliver(&mut idle, fixtures::healthy(3, 1), Instant::now());
    for (app, size) in [idle, populated_app(false)].iter().flat_map(|app| [(app, (80, 24)), (app, (160, 48))])
    {
        let text = frame(app, size);
        let half = usize::from(size.0 / 2);
        for (skip, first) in [(0, "╭ Clients"), (half, "╭ Nodes")] {
            let column: Vec<String> =
                text.lines().map(|line| line.chars().skip(skip).take(half).collect()).collect();
            let lists =
                &column[column.iter().position(|line| line.starts_with(first)).unwrap()..column.len() - 1];
            assert!(lists.iter().all(|line| !line.trim_matches(['│', ' ']).is_empty()), "{text}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn every_screen_is_drawn_at_every_small_size() {
    let mut app = populated_app(true);
    for keys in ["1", "2", "3", "4", "5", "6", "h", "7", "8", "9", "0"] {
        press(&mut app, keys);
        for width in [1, 20, 49, 50, 57, 58, 76, 150] {
            (1..16).for_each(|height| drop(render(&app, (width, height))));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn list_and_details_show_the_progress_of_verification() {
    let (map, mut response) = fixtures::busy();
    // The migration moves s3 to n3.
    response.migrations.retain(|migration| migration.id == 40);
    response.migrations[0].stage = "verify".to_owned();
    let computed =
        ReplicaStatus { shard: 3, asked_index: 7, digest: vec![1; 32].into(), ..Default::default() };
    response.nodes[2].replicas.push(computed);
    for frame in standard_frames((map, response), "4") {
        for text in [
            "verify   ███░░░░░░░░░   1/4",
            "░  1 of 4 digests computed",
            "✓ prepare  ✓ transfer  ▶ verify  · update  · cleanup",
            "try nomad migrate pause m40; nomad migrate cancel m40",
        ] {
            assert!(frame.contains(text), "{text}\n{frame}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_paused_migration_suggests_resuming() {
    for frame in standard_frames(fixtures::busy(), "4j") {
        assert!(frame.contains("try nomad migrate resume m41; nomad migrate cancel m41"), "{frame}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_overview_shows_unfinished_jobs_with_their_progress() {
    let job = |id, state| JobView { id, state, description: "undo job 1".to_owned(), ..JobView::default() };
    let jobs = vec![
        JobView { ended_at_ms: Some(1), ..job(2, "done") },
        JobView { changed: 7, ..job(3, "stopped") },
        job(4, "paused"),
        JobView { phase: Some("undoing"), done: 250, total: Some(1000), ..job(5, "running") },
    ];
    let mut polled = sample(fixtures::busy());
    polled.model = polled.model.with_jobs(jobs);
    let mut app = app(false);
    app.update(Event::Response(polled), Instant::now());
    for frame in STANDARD_SIZES.map(|size| frame(&app, size)) {
        for text in [
            "Jobs, 3 unfinished",
            "▶ 5   █",
            "░ undoing 250 of 1,000",
            "▲ 3   stopped 7 changed  undo job 1",
            "Moves, 3 in progress",
        ] {
            assert!(frame.contains(text), "{text}\n{frame}");
        }
    }
    assert!(frame(&app, (60, 15)).contains("undoing 250 of 1,000"));
}

#[tokio::test(start_paused = true)]
async fn long_health_messages_are_wrapped() {
    let (map, mut response) = fixtures::healthy(3, 4);
    response.nodes[0].links[1].round_trip_us = 330_000;
    for frame in standard_frames((map, response), "1") {
        assert!(frame.contains("at most 400 ms") && frame.contains("all 5 shards are healthy"), "{frame}");
    }
}

#[tokio::test(start_paused = true)]
async fn one_of_a_kind_is_singular() {
    let screens = [(3, "2", "Ring: 1 shard by data"), (1, "1", "1 of 1 node up")];
    for (nodes, keys, text) in screens {
        for frame in standard_frames(fixtures::healthy(nodes, 1), keys) {
            assert!(frame.contains(text), "{text}\n{frame}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn live_frozen_and_stale_look_different() {
    let mut app = app(false);
    let head = |app: &App| frame(app, (80, 24)).lines().next().unwrap().to_owned();
    assert!(
        head(&app).starts_with("nomad top  prod  user ann  read-only ") && head(&app).ends_with("connecting")
    );
    app.update(Event::Failed("no answer from 10.0.0.1:7300".to_owned()), Instant::now());
    assert!(frame(&app, (80, 24)).contains("No response yet: no answer from 10.0.0.1:7300"));
    deliver(&mut app, fixtures::healthy(3, 2), Instant::now());
    assert!(head(&app).ends_with("live") && !frame(&app, (80, 24)).contains("no answer"));

    press(&mut app, " ");
    deliver(&mut app, fixtures::healthy(3, 7), Instant::now());
    assert!(head(&app).contains("3 shards") && head(&app).contains("frozen"), "{}", head(&app));
    press(&mut app, " ");
    assert!(head(&app).contains("8 shards") && head(&app).ends_with("live"));

    app.update(Event::Tick, Instant::now() + 3 * EVERY);
    assert!(head(&app).ends_with("live"));
    app.update(Event::Tick, Instant::now() + 9 * EVERY);
    assert!(head(&app).contains("9s old"), "{}", head(&app));
    assert!(frame(&app, (3, 1)).contains("old"));
}

#[tokio::test(start_paused = true)]
async fn changes_need_allow_changes_and_confirmation() {
    let mut app = populated_app(false);
    assert_eq!(press(&mut app, "4py"), Some(Effect::Copy("nomad migrate pause m40".to_owned())));
    assert!(app.dialog.is_none());

    let mut app = populated_app(true);
    assert_eq!(press(&mut app, "4pn"), None);
    press(&mut app, "p");
    assert!(frame(&app, (80, 24)).contains("Pause m40, which moves s3 to n3?"));
    assert_eq!(press(&mut app, "y"), Some(Effect::Execute("nomad migrate pause m40".to_owned())));
    let result = Ok("m40 is being paused".to_owned());
    app.update(Event::Executed("nomad migrate pause m40".to_owned(), result), Instant::now());
    assert!(frame(&app, (80, 24)).contains("m40 is being paused"));
}

#[tokio::test(start_paused = true)]
async fn rows_are_filtered_sorted_and_opened() {
    let mut app = populated_app(false);
    press(&mut app, "3/moving");
    assert_eq!(app.filter(), ("moving", true));
    press(&mut app, "\n");
    assert!(!app.shard_rows().is_empty() && app.shard_rows().iter().all(|shard| shard.status == "moving"));
    app.update(Event::Key(KeyCode::Esc.into()), Instant::now());
    assert_eq!(app.shard_rows().len(), 13);
    // Sort by operations per second, busiest first.
    press(&mut app, "sssss");
    assert_eq!(app.shard_rows()[0].view.id, 12);
    press(&mut app, "S");
    assert_eq!(app.shard_rows()[0].view.id, 0);
    // Open a node to list its shards.
    press(&mut app, "5j\n");
    assert!(app.screen == Screen::Shards && app.filter().0 == "n2");
    assert!(app.shard_rows().iter().all(|shard| shard.view.replicas.iter().any(|replica| replica.node == 2)));
}

#[tokio::test(start_paused = true)]
async fn selection_survives_being_hidden() {
    let mut app = populated_app(false);
    press(&mut app, "3jj");
    let chosen = |app: &App| app.selected_shard().expect("a chosen one").view.id;
    let before = chosen(&app);
    for keys in ["1", "3/nothing like it"] {
        press(&mut app, keys);
        deliver(&mut app, fixtures::busy(), Instant::now());
        app.update(Event::Key(KeyCode::Esc.into()), Instant::now());
        press(&mut app, "3");
        assert_eq!(chosen(&app), before, "after {keys:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_mouse_chooses_tabs_rows_and_columns() {
    let mut app = populated_app(false);
    let click = |app: &mut App, column, row| {
        let kind = MouseEventKind::Down(MouseButton::Left);
        let mouse = MouseEvent { kind, column, row, modifiers: KeyModifiers::NONE };
        app.update(Event::Mouse(mouse, clickable_areas(app)), Instant::now());
    };
    let tabs = frame(&app, (100, 30)).lines().nth(1).unwrap().to_owned();
    click(&mut app, tabs.find("Shards").unwrap() as u16, 1);
    assert_eq!(app.screen, Screen::Shards);
    click(&mut app, 3, 5);
    assert_eq!(app.selected_shard().unwrap().view.id, 2);
    let heads = frame(&app, (100, 30)).lines().nth(2).unwrap().to_owned();
    let column = heads.chars().collect::<String>().chars().take_while(|c| *c != 'O').count();
    click(&mut app, column as u16, 2);
    assert_eq!(app.shard_rows()[0].view.id, 12);
    assert_eq!(app.selected_shard().unwrap().view.id, 2, "it stays selected");
}

#[tokio::test(start_paused = true)]
async fn screens_render_in_ascii_without_colour() {
    let mut app = populated_app(false);
    for n in 0..=9 {
        press(&mut app, &n.to_string());
        let mut buffer = render(&app, if n % 2 == 0 { (80, 24) } else { (120, 40) });
        TerminalCapabilities { coloured: false, ascii: true }.apply(&mut buffer);
        let text = lines(&buffer);
        assert!(text.is_ascii() && !text.contains('?'.to_string().repeat(2).as_str()), "{text}");
    }
}

#[tokio::test(start_paused = true)]
async fn ten_thousand_shards_are_filtered_within_a_frame() {
    let mut app = app(false);
    deliver(&mut app, fixtures::healthy(50, 10_000), Instant::now());
    press(&mut app, "3/user/77");
    let processor = || cpu_time::now();
    let begin = processor();
    press(&mut app, "7");
    frame(&app, (160, 50));
    let took = processor() - begin;
    // The target is ten frames per second. The limit is higher because this build is not optimized and shares
    // the machine.
    assert!(took < Duration::from_millis(400), "{took:?}");
}

/// The CPU time of this thread, which excludes other work on the machine.
mod cpu_time {
    use std::time::Duration;

    use rustix::time::{ClockId, clock_gettime};

    pub fn now() -> Duration {
        Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).unwrap()
    }
}

#[derive(Clone, Debug)]
enum Step {
    Key(KeyCode, KeyModifiers),
    Click(u16, u16),
    Wheel(bool),
    Size(u16, u16),
    Response(u64, u64),
    Busy,
    Failed,
    Wait(u64),
}

fn step() -> impl Strategy<Value = Step> {
    let bound: Vec<(KeyCode, KeyModifiers)> =
        keys::ALL.iter().flat_map(|binding| binding.keys).copied().collect();
    let key = prop::sample::select(bound).prop_map(|(code, modifiers)| Step::Key(code, modifiers));
    let letter = any::<char>().prop_map(|c| Step::Key(KeyCode::Char(c), KeyModifiers::NONE));
    prop_oneof![
        12 => key,
        2 => letter,
        3 => (0..170u16, 0..60u16).prop_map(|(x, y)| Step::Click(x, y)),
        1 => any::<bool>().prop_map(Step::Wheel),
        3 => (0..170u16, 0..60u16).prop_map(|(width, height)| Step::Size(width, height)),
        2 => (1..7u64, 1..40u64).prop_map(|(nodes, shards)| Step::Response(nodes, shards)),
        1 => Just(Step::Busy),
        1 => Just(Step::Failed),
        1 => (0..20u64).prop_map(Step::Wait),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]
    #[test]
    fn random_events_and_sizes_never_panic(steps in prop::collection::vec(step(), 1..60)) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
        let _context = runtime.enter();
        let (mut app, mut now, mut size) = (app(true), Instant::now(), (80, 24));
        for step in steps {
            match step {
                Step::Key(code, modifiers) => drop(app.update(Event::Key(KeyEvent::new(code, modifiers)), now)),
                Step::Click(column, row) => {
                    let kind = MouseEventKind::Down(MouseButton::Left);
                    let mouse = MouseEvent { kind, column, row, modifiers: KeyModifiers::NONE };
                    let places = clickable_areas(&app);
                    app.update(Event::Mouse(mouse, places), now);
                }
                Step::Wheel(down) => {
                    let kind = if down { MouseEventKind::ScrollDown } else { MouseEventKind::ScrollUp };
                    let mouse = MouseEvent { kind, column: 0, row: 0, modifiers: KeyModifiers::NONE };
                    let places = clickable_areas(&app);
                    app.update(Event::Mouse(mouse, places), now);
                }
                Step::Size(width, height) => {
                    size = (width, height);
                    app.update(Event::Size(width, height), now);
                }
                Step::Response(nodes, shards) => deliver(&mut app, fixtures::healthy(nodes, shards), now),
                Step::Busy => {
                    deliver(&mut app, fixtures::busy(), now);
                    app.update(Event::Clients(Ok(fixtures::clients())), now);
                }
                Step::Failed => drop(app.update(Event::Failed("nobody".to_owned()), now)),
                Step::Wait(seconds) => {
                    now += Duration::from_secs(seconds);
                    app.update(Event::Tick, now);
                }
            }
            frame(&app, size);
            if let Some(row) = app.selected() {
                let rows = app.shard_rows().len().max(app.node_rows().len()).max(app.activity_rows().len());
                let rows = rows.max(app.client_rows().len());
                prop_assert!(row < rows);
            }
        }
    }
}
