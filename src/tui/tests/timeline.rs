//! The past in the monitor: events, the stored load, and the cursor of the charts.

use crossterm::event::KeyCode;
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::id::NodeId;
use nodenomad_model::reports::load_history::{NODE_RESOLUTIONS, Window};
use nodenomad_model::reports::timeline::{event, setting_event, start_events};
use nodenomad_model::wire::{LoadStep, SettingChange, TimelineEvent};
use nodenomad_net::wire::PastClient;
use tokio::time::Instant;

use super::fixtures::{self, NOW_MS};
use super::{app, deliver, frame, press};
use crate::app::{App, Event};
use crate::timeline::{Moment, StoredLoad, Update};

const HOUR_MS: u64 = 3_600_000;
const SIZE: (u16, u16) = (80, 24);

fn apply(app: &mut App, update: Update) {
    app.update(Event::Timeline(Box::new(update)), Instant::now());
}

fn press_key(app: &mut App, key: KeyCode) {
    app.update(Event::Key(key.into()), Instant::now());
}

/// It is 08:00. A node restarted at 03:00, and a user changed a setting at 05:00.
fn after_the_night(more: Vec<TimelineEvent>) -> App {
    let mut app = app(false);
    app.update(Event::Size(SIZE.0, SIZE.1), Instant::now());
    deliver(&mut app, fixtures::healthy(3, 4), Instant::now());
    let first = start_events(NOW_MS - 90 * HOUR_MS, NodeId(2), "0.6.0", false, None);
    let restart = start_events(NOW_MS - 5 * HOUR_MS, NodeId(2), "0.6.0", true, first.first());
    let change = SettingChange {
        stamp: Timestamp::from_ms(NOW_MS - 3 * HOUR_MS).0,
        name: "slow_ms".to_owned(),
        new: Some("5".to_owned()),
        user: "ann".to_owned(),
        ..SettingChange::default()
    };
    let events = [first, restart, vec![setting_event(&change)], more].concat();
    apply(&mut app, Update { events: Some((NOW_MS, events)), ..Update::default() });
    app
}

#[track_caller]
fn assert_line(app: &App, parts: &[&str]) {
    let screen = frame(app, SIZE);
    assert!(
        screen.lines().any(|line| parts.iter().all(|part| line.contains(part))),
        "{parts:?} in\n{screen}"
    );
}

/// The incident takes two key presses in the activity list, or three on the charts screen.
#[tokio::test(start_paused = true)]
async fn a_restart_and_a_changed_setting_are_found_with_their_times_and_user() {
    let mut app = after_the_night(Vec::new());
    assert_line(&app, &["⁴Activity", "⁶Charts"]);
    press(&mut app, "4");
    assert_line(&app, &["slow_ms changed", "ann", "3h"]);
    assert_line(&app, &["n2 restarted", "5h"]);
    assert_line(&app, &["2027-01-15", "05:00:00"]);
    press_key(&mut app, KeyCode::Down);
    assert_line(&app, &["2027-01-15", "03:00:00"]);

    press(&mut app, "6");
    assert_line(&app, &["↓ ↑ event"]);
    press_key(&mut app, KeyCode::Down);
    assert_line(&app, &["05:00:00 ann: slow_ms changed to 5ms"]);
    press_key(&mut app, KeyCode::Down);
    assert_line(&app, &["Events until 03:00:00"]);
    assert_line(&app, &["03:00:00 n2 restarted"]);
    assert!(!frame(&app, SIZE).contains("slow_ms"));
}

#[tokio::test(start_paused = true)]
async fn new_events_do_not_scroll_the_activity_list_away_from_its_top() {
    let mut app = after_the_night(Vec::new());
    press(&mut app, "4");
    deliver(&mut app, fixtures::healthy(3, 4), Instant::now());
    let events = (0..30).map(|age| event(NOW_MS - age, "audit.change", format!("change {age} "))).collect();
    apply(&mut app, Update { events: Some((NOW_MS, events)), ..Update::default() });
    assert_line(&app, &["change 0 ", "done"]);
}

#[tokio::test(start_paused = true)]
async fn the_cursor_shows_the_stored_load_and_the_clients_of_its_moment() {
    let mut app = after_the_night(Vec::new());
    press(&mut app, "6j");
    assert_line(&app, &["Requests/s at 05:00:00  ↑read ?"]);
    let window = Window::covering(NODE_RESOLUTIONS, NOW_MS, NOW_MS - 3 * HOUR_MS, 120_000, 240);
    let step = LoadStep { covered_ms: 10_000, read_counts: vec![4200], ..LoadStep::default() };
    let load = StoredLoad { window, points: vec![step; window.points as usize], missing: vec![NodeId(3)] };
    let client = |user: &str, work| PastClient { user: user.to_owned(), work, ..PastClient::default() };
    let clients = vec![client("etl", 3), client("web", 1)];
    let moment = Moment { period: app.timeline.period().unwrap(), clients, events: Vec::new() };
    apply(&mut app, Update { load: Some(load), events: None, moment: Some(moment) });
    assert_line(&app, &["Requests/s at 05:00:00  ↑read 420"]);
    assert_line(&app, &["04:59:30 – 05:01:30", "┴", "history lacks n3"]);
    assert_line(&app, &["75% etl"]);

    press_key(&mut app, KeyCode::Left);
    assert_line(&app, &["Requests/s at 04:59:58  ↑read 420"]);
    assert!(!frame(&app, SIZE).contains("etl"), "those are the clients of another moment");
    press_key(&mut app, KeyCode::Esc);
    press(&mut app, &"-".repeat(20));
    assert_line(&app, &["last ", " of 14d"]);
}

#[tokio::test(start_paused = true)]
async fn charts_fit_the_history_and_an_idle_cluster_shows_its_resources() {
    assert_line(&after_the_night(Vec::new()), &["last 60s of 2m"]);
    let (map, mut response) = fixtures::healthy(3, 4);
    response.moments.iter_mut().for_each(|it| (it.read_counts, it.write_counts) = Default::default());
    let mut app = app(false);
    deliver(&mut app, (map, response), Instant::now());
    let window = Window::covering(NODE_RESOLUTIONS, NOW_MS, NOW_MS, 120_000, 240);
    let step = LoadStep { covered_ms: 10_000, cpu_ms: 300, memory_bytes: 5 << 20, ..LoadStep::default() };
    let load = StoredLoad { window, points: vec![step; window.points as usize], missing: Vec::new() };
    apply(&mut app, Update { load: Some(load), ..Update::default() });
    assert_line(&app, &["↑cores 0.03  ↓memory 5.0M"]);
}

#[tokio::test(start_paused = true)]
async fn the_text_of_an_event_stays_text() {
    let hostile = "a\x1b[2J\n\u{9b}b";
    let event =
        TimelineEvent { user: hostile.to_owned(), ..event(NOW_MS - 1, "audit.change", hostile.to_owned()) };
    let mut app = after_the_night(vec![event]);
    for screen in ["4", "6"] {
        press(&mut app, screen);
        assert_line(&app, &[r"a\x1b[2J\n"]);
        assert!(!frame(&app, SIZE).contains(['\x1b', '\u{9b}']));
    }
}
