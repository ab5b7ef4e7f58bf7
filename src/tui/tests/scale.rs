//! Prints the CPU time of polls and frames with 100 nodes and 10,000 shards. Run it with
//! `cargo test --release -p nodenomad-tui scale:: -- --ignored --nocapture`.

use std::time::Duration;

use tokio::time::Instant;

use super::{app, cpu_time, fixtures, frame, press, sample};
use crate::app::Event;

/// Only an optimized build is held to this limit.
const FRAME_MAX: Duration = Duration::from_millis(30);

fn timed<T>(name: &str, work: impl FnOnce() -> T) -> (T, Duration) {
    let begin = cpu_time::now();
    let result = work();
    let took = cpu_time::now() - begin;
    println!("{name:<40}{took:>10.1?}");
    (result, took)
}

#[test]
#[ignore = "slow"]
fn polls_and_frames_of_a_large_cluster() {
    let mut app = app(false);
    app.update(Event::Size(160, 50), Instant::now());
    let (map, mut response) = fixtures::healthy(100, 10_000);
    let mut slowest = Duration::ZERO;
    for node in 1..=3 {
        fixtures::mark_silent(&mut response, node);
        response.now_ms += 1000;
        let cluster = (map.clone(), response.clone());
        let (polled, _) = timed("poll: build, on another thread", || sample(cluster));
        let (_, took) = timed("poll: apply", || app.update(Event::Response(polled), Instant::now()));
        slowest = slowest.max(took);
    }
    for keys in ["1", "2", "3", "4", "5", "6", "7", "8", "9", "0", "3ss", "3/user\n", "7/user\n"] {
        press(&mut app, keys);
        let (_, took) = timed(&format!("key and frame: {} {keys:?}", app.screen.name()), || {
            press(&mut app, "k");
            frame(&app, (160, 50))
        });
        slowest = slowest.max(took);
    }
    if !cfg!(debug_assertions) {
        assert!(slowest < FRAME_MAX, "{slowest:?}");
    }
}
