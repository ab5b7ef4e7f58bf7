//! Incidents that a newcomer resolves at 80 by 24, with only the keys that the screen names.

use nodenomad_view::clients::{ClientList, ClientView};
use nodenomad_view::view_model::ViewModel;
use ratatui::style::{Color, Modifier};
use tokio::time::Instant;

use super::{EVERY, app, deliver, fixtures, frame, press, render};
use crate::app::{App, Effect, Event};
use crate::theme::TerminalCapabilities;

const SIZE: (u16, u16) = (80, 24);

#[track_caller]
fn assert_shows(app: &App, texts: &[&str]) {
    let frame = frame(app, SIZE);
    assert!(texts.iter().all(|text| frame.contains(text)), "{texts:?}\n{frame}");
}

fn list(app: &mut App, clients: ClientList) {
    app.update(Event::Clients(Ok(clients)), Instant::now());
}

fn execute(command: &str) -> Option<Effect> {
    Some(Effect::Execute(format!("nomad clients {command}")))
}

fn with_clients(allows_changes: bool) -> App {
    let mut app = app(allows_changes);
    app.update(Event::Size(SIZE.0, SIZE.1), Instant::now());
    deliver(&mut app, fixtures::healthy(3, 4), Instant::now());
    list(&mut app, fixtures::clients());
    app
}

#[tokio::test(start_paused = true)]
async fn a_latency_spike_leads_to_the_heaviest_client_and_its_limit() {
    let mut app = with_clients(true);
    let (map, mut response) = fixtures::healthy(3, 4);
    response.now_ms += 5000;
    response.moments.drain(..55);
    for moment in &mut response.moments {
        (moment.number, moment.at_ms) = (moment.number + 5, moment.at_ms + 5000);
        moment.read_counts.resize(14, 200);
    }
    app.history.record(&response);
    let mut sample = super::sample((map, response));
    sample.model = sample.model.with_latency(&app.history);
    app.update(Event::Response(sample), Instant::now());
    assert_shows(&app, &["▲ read p99 is", "→ press 0", "etl        redis", "events/"]);
    press(&mut app, "0");
    assert_shows(&app, &["etl (redis, 10.0.1.9)", "p99, ms", "L limit", "x disconnect"]);
    assert_eq!(press(&mut app, "L"), None);
    assert_shows(&app, &["Confirm on prod", "Limit all clients of etl to 4 requests", "y yes"]);
    assert_eq!(press(&mut app, "y"), execute("limit etl 4 --for 10m"));

    // The selection stays on the limited client, which is no longer the heaviest.
    let mut limited = fixtures::clients();
    (limited.clients[0].work, limited.clients[0].limit_per_s) = (0.0, Some(4));
    list(&mut app, limited);
    assert_shows(&app, &["u unlimit"]);
    assert_eq!(press(&mut app, "uy"), execute("limit etl none"));
    assert_eq!(press(&mut app, "xy"), execute("disconnect etl --address 10.0.1.9 --protocol redis"));
}

#[tokio::test(start_paused = true)]
async fn a_name_from_a_certificate_stays_text_and_enters_no_command() {
    let mut app = with_clients(true);
    let client = ClientView { user: "a\x1b\nkv del /".to_owned(), ..fixtures::clients().clients[0].clone() };
    list(&mut app, ClientList { clients: vec![client], unknown: vec![2] });
    assert_shows(&app, &["a\\x1b\\nkv", "n2 unknown"]);
    for key in ["0L", "u", "x"] {
        assert_eq!(press(&mut app, key), None);
        assert!(app.dialog.is_none());
        assert_shows(&app, &["has no user account"]);
    }
}

#[tokio::test(start_paused = true)]
async fn clients_are_requested_only_while_a_screen_shows_them() {
    let mut app = with_clients(false);
    assert_eq!(press(&mut app, "0L"), None);
    assert_shows(&app, &["--allow-changes"]);
    assert!(app.wants_clients());
    press(&mut app, "3");
    assert!(!app.wants_clients());
    press(&mut app, "0");
    assert_shows(&app, &["asking the nodes"]);
    app.update(Event::Clients(Err("no route".to_owned())), Instant::now());
    assert_shows(&app, &["│no route"]);
}

/// Whether the first two lines are red from edge to edge, and still stand out without colours.
fn is_red(app: &App) -> bool {
    let mut buffer = render(app, SIZE);
    let top = ..2 * usize::from(SIZE.0);
    let is_coloured = buffer.content[top].iter().all(|cell| cell.fg == Color::Indexed(160));
    TerminalCapabilities { coloured: false, ascii: true }.apply(&mut buffer);
    is_coloured && buffer.content[top].iter().all(|cell| cell.modifier.contains(Modifier::REVERSED))
}

#[tokio::test(start_paused = true)]
async fn a_lost_quorum_is_red_and_names_the_next_step() {
    let mut app = with_clients(false);
    assert!(!is_red(&app));
    let (map, mut response) = fixtures::healthy(3, 4);
    response.nodes.truncate(1);
    response.node_loads.clear();
    response.shard_loads.clear();
    let model = ViewModel::with_outage(&map, &response, &[], Some("the cluster has no quorum"));
    app.update(Event::Outage(Box::new(model)), Instant::now());
    assert_shows(&app, &["the cluster has no quorum", "↑read ?"]);
    assert!(frame(&app, (160, 48)).contains("│unknown without the meta leader"), "the moves are unknown");
    for screen in "1234567890".chars() {
        press(&mut app, &screen.to_string());
        assert!(is_red(&app), "{screen}");
        assert_shows(&app, &["prod  ✖ NO QUORUM", "next: start the missing nodes", "nomad recover --help"]);
        let text = frame(&app, SIZE);
        assert!(
            !text.contains("live") && !text.contains("no load") && !text.contains("no recent moves"),
            "{text}"
        );
    }
    app.update(Event::Tick, Instant::now() + 9 * EVERY);
    assert!(is_red(&app));
    assert_shows(&app, &["✖ NO RESPONSE", "next: nomad doctor"]);
    deliver(&mut app, fixtures::healthy(3, 4), Instant::now());
    assert!(!is_red(&app));
}
