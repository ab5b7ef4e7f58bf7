//! Snapshots of the states with little to show: an idle cluster, and short folders and values.

use nodenomad_model::reports::load_history::{NODE_RESOLUTIONS, Window};
use nodenomad_model::wire::LoadStep;
use nodenomad_view::clients::ClientList;
use tokio::time::Instant;

use super::fixtures::{self, NOW_MS};
use super::heat_map::{details, everything};
use super::{app, frame, press, sample};
use crate::app::{App, Event, Sample};
use crate::key_tree::tests::measured;
use crate::timeline::{StoredLoad, Update};

const SIZES: [(u16, u16); 2] = [(80, 24), (160, 48)];

/// Delivers the stored use of processors, memory and disks, for the minute that the fixtures cover.
pub fn store_last_minute(app: &mut App) {
    let window = Window::covering(NODE_RESOLUTIONS, NOW_MS, NOW_MS, 120_000, 240);
    let step = |n: u64| LoadStep {
        covered_ms: if window.start_ms + n * window.step_ms < NOW_MS - 60_000 { 0 } else { window.step_ms },
        cpu_ms: window.step_ms * (4 + n % 3) / 100,
        memory_bytes: 600 << 20,
        used_bytes: 150 << 30,
        free_bytes: 150 << 30,
        ..LoadStep::default()
    };
    let points = (0..window.points as u64).map(step).collect();
    let update =
        Update { load: Some(StoredLoad { window, points, missing: Vec::new() }), ..Update::default() };
    app.update(Event::Timeline(Box::new(update)), Instant::now());
}

fn idle(keys: &str, size: (u16, u16)) -> App {
    with_reads(keys, size, 0, 0)
}

/// A cluster whose only requests are `per_s` reads in each of the last `seconds`.
fn with_reads(keys: &str, (width, height): (u16, u16), per_s: u32, seconds: usize) -> App {
    let (map, mut response) = fixtures::healthy(3, 6);
    response.moments.iter_mut().for_each(|it| (it.read_counts, it.write_counts) = Default::default());
    response.moments.iter_mut().rev().take(seconds).for_each(|it| it.read_counts = vec![0, 0, per_s.into()]);
    response.shard_loads.iter_mut().for_each(|it| (it.operations_per_s, it.p99_us) = (0, 0));
    response.node_loads.iter_mut().for_each(|it| (it.cpu_permille, it.redis_per_s) = (20, 0));
    let polled = Sample { details: details(everything(), &[]), ..*sample((map, response)) };
    let mut app = app(false);
    app.update(Event::Size(width, height), Instant::now());
    app.update(Event::Response(Box::new(polled)), Instant::now());
    store_last_minute(&mut app);
    press(&mut app, keys);
    app.update(Event::Clients(Ok(ClientList { clients: Vec::new(), unknown: Vec::new() })), Instant::now());
    app
}

#[tokio::test(start_paused = true)]
async fn an_idle_cluster_has_no_flat_chart_and_no_blank_map() {
    for (name, key) in [("idle_shards", "3"), ("idle_charts", "6"), ("idle_heat", "8")] {
        let text = SIZES.map(|size| frame(&idle(key, size), size)).join("\n");
        assert!(!text.contains("Requests/s") && !text.contains("Load by key range"), "{text}");
        insta::assert_snapshot!(name, text);
    }
}

#[tokio::test(start_paused = true)]
async fn occasional_requests_are_charted_only_on_the_charts_screen() {
    let is_charted = |key, per_s, seconds| {
        frame(&with_reads(key, SIZES[0], per_s, seconds), SIZES[0]).contains("Requests/s")
    };
    assert!(!is_charted("1", 10, 8) && is_charted("6", 10, 8));
    assert!(is_charted("1", 10, 40), "a light but steady load");
    assert!(is_charted("1", 200, 2), "a burst");
}

#[tokio::test(start_paused = true)]
async fn short_folders_and_values_leave_their_lines_to_the_sizes() {
    let folders = [("events/", 900 << 20), ("orders/", 400 << 20), ("users/", 150 << 20), ("tmp/", 60 << 20)];
    let few = measured(&["events/", "orders/", "tmp/", "users/"], &folders, "");
    let carts = Vec::from_iter((0..60).map(|n| format!("cart:{n:02}")));
    let carts = Vec::from_iter(carts.iter().map(String::as_str));
    let prefixes = [("cart:", 50_000), ("session:", 30_000), ("user:", 9000)];
    let hosts = Vec::from_iter((0..30).map(|n| format!("host-{n}.example.com"))).join("\n");
    let settings = measured(&["hosts", "motd"], &[("hosts", 600), ("motd", 200)], &hosts);
    for (name, tree, keys) in [
        ("short_folder", few.clone(), ""),
        ("short_folder_by_size", few, "o"),
        ("short_value", measured(&carts, &prefixes, "3 items"), ""),
        ("long_value", settings, ""),
    ] {
        let frames = SIZES.map(|size| {
            let mut app = idle("9", size);
            app.key_tree = tree.clone();
            press(&mut app, keys);
            frame(&app, size)
        });
        assert!(frames.iter().all(|text| text.contains("Largest of")), "{}", frames.join("\n"));
        insta::assert_snapshot!(name, frames.join("\n"));
    }
}
