//! Tests of the grid, the operating keys and the `:` prompt, at 80 by 24.

use crossterm::event::{KeyCode, KeyEvent, KeyModifiers};
use futures_util::future::{self, LocalBoxFuture};
use futures_util::stream::{self, LocalBoxStream};
use futures_util::{FutureExt, StreamExt};
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::{app, deliver, fixtures, frame, press};
use crate::app::{App, Effect, Event};
use crate::host::{Completions, Host, LocalCluster, NodeControl, Output};
use crate::tabs::Screen;
use crate::tasks::{BACKGROUND_MAX, Tasks};
use nodenomad_model::id::NodeId;

/// The hottest shard is s4. n5 leads it, and n1 and n2 follow. n1 and n4 share a zone.
fn cluster(allows_changes: bool) -> App {
    let mut app = app(allows_changes);
    send(&mut app, Event::Size(80, 24));
    deliver(&mut app, fixtures::healthy(5, 4), Instant::now());
    app
}

fn send(app: &mut App, event: Event) -> Option<Effect> {
    app.update(event, Instant::now())
}

fn key(app: &mut App, code: KeyCode) -> Option<Effect> {
    send(app, Event::Key(code.into()))
}

fn control(app: &mut App, c: char) -> Option<Effect> {
    send(app, Event::Key(KeyEvent::new(KeyCode::Char(c), KeyModifiers::CONTROL)))
}

fn finish(app: &mut App, output: Output) {
    send(app, Event::Output(vec![output]));
    send(app, Event::Ended);
}

fn run(line: &str) -> Option<Effect> {
    Some(Effect::Run(line.to_owned()))
}

#[track_caller]
fn assert_shows(app: &App, texts: &[&str]) {
    let frame = frame(app, (80, 24));
    assert!(texts.iter().all(|text| frame.contains(text)), "{texts:?}\n{frame}");
}

#[test]
fn the_grid_scrolls_to_the_hottest_shard_and_its_leader() {
    let mut app = app(false);
    deliver(&mut app, fixtures::healthy(40, 70), Instant::now());
    press(&mut app, "7");
    assert_shows(&app, &["hottest: s70", "▸s70", "n31 up", "nodes 28–34/40", "⁰Clients", "q quit"]);
    press(&mut app, "lg");
    assert_shows(&app, &["▸s0", "n32 up"]);
    press(&mut app, "H");
    assert_shows(&app, &["▸s70", "n31 up"]);
}

#[test]
fn an_operation_runs_only_after_its_plan_and_a_confirmation() {
    for (keys, plan, command) in [
        (
            "7m\n",
            "migrate plan --shard s4 --from n5 --to n3",
            "migrate --shard s4 --from n5 --to n3 --detach",
        ),
        (
            "3Hmj\n",
            "migrate plan --shard s4 --from n1 --to n4",
            "migrate --shard s4 --from n1 --to n4 --detach",
        ),
        ("3Hb", "shard split s4 --dry-run", "shard split s4"),
        ("7hhhL\n", "shard lead s4 --to n2 --dry-run", "shard lead s4 --to n2"),
        ("5jd", "node drain n2 --dry-run", "node drain n2"),
    ] {
        let mut app = cluster(true);
        assert_eq!(press(&mut app, keys), run(&format!("nomad {plan}")));
        assert_eq!(press(&mut app, "y\n"), None);
        finish(&mut app, Output::Text("44 MiB to copy".to_owned()));
        assert_eq!(press(&mut app, "\n"), None);
        assert_shows(&app, &["44 MiB to copy", command, "y yes"]);
        assert_eq!(press(&mut app, "y"), Some(Effect::Execute(format!("nomad {command}"))));
    }
}

#[test]
fn a_refused_plan_cannot_be_confirmed() {
    let mut app = cluster(true);
    assert_eq!(press(&mut app, "7bn"), Some(Effect::Cancel));
    press(&mut app, "b");
    finish(&mut app, Output::Error("cannot split s4".to_owned()));
    assert_shows(&app, &["Not possible", "cannot split s4"]);
    assert_eq!(press(&mut app, "y"), None);
}

#[test]
fn disabled_keys_name_their_option() {
    for keys in ["7m", "7b", "7L", "7d", "4p", "4r", "4x", "4u", "4?", "7?", "9?"] {
        let mut app = cluster(false);
        assert_eq!(press(&mut app, keys), None);
        assert_shows(&app, &["--allow-changes"]);
    }
}

#[test]
fn only_a_local_cluster_adds_and_kills_nodes() {
    let mut app = cluster(true);
    assert_eq!(press(&mut app, "7KRa"), None);
    assert_shows(&app, &["nomad token new", "--join"]);
    app.is_local = true;
    assert_shows(&app, &["m move", "a add node", "K kill"]);
    assert_eq!(press(&mut app, "a"), Some(Effect::Node(NodeControl::Add)));
    assert_eq!(press(&mut app, "K"), None);
    assert_eq!(press(&mut app, "y"), Some(Effect::Node(NodeControl::Kill(NodeId(5)))));
}

#[test]
fn the_prompt_edits_recalls_and_pastes() {
    let mut app = cluster(true);
    assert_eq!(send(&mut app, Event::Paste("7q".to_owned())), None);
    assert_eq!(app.screen, Screen::Overview);
    press(&mut app, ":get /é wrong");
    control(&mut app, 'w');
    key(&mut app, KeyCode::Backspace);
    control(&mut app, 'a');
    assert_eq!(press(&mut app, "kv \n"), run("kv get /é"));
    assert_eq!(control(&mut app, 'c'), Some(Effect::Cancel));
    key(&mut app, KeyCode::Up);
    assert_eq!(send(&mut app, Event::Paste("\rstatus\r".to_owned())), None);
    send(&mut app, Event::Paste("x".repeat(1 << 20)));
    assert_shows(&app, &[":kv get /é\\nstatus", "nothing was pasted"]);
    assert_eq!(press(&mut app, "\n"), run("kv get /é\nstatus"));
}

#[test]
fn tab_cycles_through_candidates_and_late_ones_are_ignored() {
    let completed = |candidates: &[&str]| {
        let candidates = candidates.iter().map(|it| (*it).to_owned()).collect();
        Event::Completed("ls /".to_owned(), Completions { start: 3, candidates })
    };
    let mut app = cluster(false);
    press(&mut app, ":ls /");
    assert_eq!(key(&mut app, KeyCode::Tab), Some(Effect::Complete("ls /".to_owned())));
    send(&mut app, completed(&["/a/", "/b/"]));
    assert_shows(&app, &["/a/  /b/"]);
    key(&mut app, KeyCode::Tab);
    key(&mut app, KeyCode::Tab);
    send(&mut app, completed(&["/late"]));
    assert_eq!(press(&mut app, "\n"), run("ls /b/"));
}

#[test]
fn output_is_bounded_escaped_and_scrollable() {
    let mut app = cluster(false);
    press(&mut app, ":range\n");
    let rows: Vec<String> = (0..6000).map(|n| format!("row {n}\x1b")).collect();
    finish(&mut app, Output::Text(rows.join("\n")));
    assert_shows(&app, &["row 5999\\x1b"]);
    for _ in 0..400 {
        key(&mut app, KeyCode::PageUp);
    }
    assert_shows(&app, &["row 1000\\x1b", "lines 1004–1021 of 6003"]);
}

#[test]
fn the_question_of_a_command_needs_an_explicit_yes() {
    for (keys, expected) in [("y", true), ("\n", false)] {
        let mut app = cluster(true);
        press(&mut app, ":undo\n");
        let (sender, mut answer) = oneshot::channel();
        send(&mut app, Event::Output(vec![Output::Confirm("Undo m1?".to_owned(), sender)]));
        assert_shows(&app, &["Undo m1?", "[y/N]"]);
        press(&mut app, keys);
        assert_eq!(answer.try_recv(), Ok(expected));
    }
}

#[test]
fn a_failed_poll_does_not_cover_the_prompt_of_the_key_tree() {
    let mut app = cluster(false);
    send(&mut app, Event::Failed("no node responds".to_owned()));
    assert_shows(&app, &["no node responds"]);
    press(&mut app, "9/abc");
    assert_shows(&app, &["Go to key or prefix: abc"]);
}

struct EchoHost;

impl Host for EchoHost {
    fn run(&self, line: &str, _: u16) -> LocalBoxStream<'static, Output> {
        stream::iter([Output::Text(format!("ran {line}"))]).boxed_local()
    }

    fn is_change(&self, line: &str) -> bool {
        line == "put"
    }

    fn complete(&self, _: &str) -> LocalBoxFuture<'static, Completions> {
        // The result arrives at the second poll.
        tokio::task::yield_now().map(|()| Completions::default()).boxed_local()
    }

    fn edit(&self, _: Vec<u8>) -> LocalBoxFuture<'static, Result<Vec<u8>, String>> {
        future::pending().boxed_local()
    }

    fn local_cluster(&self) -> Option<&dyn LocalCluster> {
        None
    }
}

#[test]
fn a_user_who_cannot_monitor_browses_keys_and_runs_allowed_commands() {
    for (allows_changes, line, has_run) in [(false, "get", true), (false, "put", false), (true, "put", true)]
    {
        let mut app = app(allows_changes);
        send(&mut app, Event::Size(80, 24));
        send(&mut app, Event::Forbidden("permission denied".to_owned()));
        assert_shows(&app, &["Press 9"]);
        let effect = press(&mut app, &format!("9:{line}\n")).unwrap();
        let mut tasks = Tasks::new(&EchoHost);
        tasks.start(effect, &mut app);
        while let Some(event) = tasks.next().now_or_never() {
            send(&mut app, event);
        }
        assert_shows(&app, &["╭ Keys", "enter run", if has_run { "│ran " } else { "--allow-changes" }]);
    }
}

#[test]
fn background_operations_beyond_the_limit_are_refused() {
    let mut app = cluster(true);
    let mut tasks = Tasks::new(&EchoHost);
    for _ in 0..=BACKGROUND_MAX {
        tasks.start(Effect::Execute("put".to_owned()), &mut app);
    }
    assert_shows(&app, &["Nothing was started"]);
    assert_eq!(std::iter::from_fn(|| tasks.next().now_or_never()).count(), BACKGROUND_MAX);
}

#[test]
fn a_repeated_tab_does_not_restart_a_slow_completion() {
    let mut app = cluster(false);
    let mut tasks = Tasks::new(&EchoHost);
    for (line, has_result) in [("get /", false), ("get /a", false), ("get /a", true)] {
        tasks.start(Effect::Complete(line.to_owned()), &mut app);
        assert_eq!(tasks.next().now_or_never().is_some(), has_result, "{line}");
    }
}
