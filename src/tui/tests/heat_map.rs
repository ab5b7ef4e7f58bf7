//! Tests of the heat map.

use std::time::Duration;

use bytes::Bytes;
use nodenomad_client::StatusDetails;
use nodenomad_model::data::key::Key;
use nodenomad_model::wire::Span;
use nodenomad_net::wire::{KeySpace, LoadSplitPoint, ShardWork};
use nodenomad_view::view_model::ViewModel;
use ratatui::buffer::Buffer;
use ratatui::layout::Rect;
use tokio::time::Instant;

use super::{app, cpu_time, fixtures, sample};
use crate::app::{Event, Sample};
use crate::draw::lines;
use crate::heat_map::HeatMap;
use crate::theme::TerminalCapabilities;

fn key(name: &str) -> Bytes {
    Key::from_name(name.as_bytes()).unwrap().to_bytes()
}

pub fn everything() -> Span {
    Span { start: Key::FIRST_USER.to_bytes(), end: Key::FIRST_HIDDEN.to_bytes() }
}

/// `points` are the quantiles of s1.
pub fn details(readable: Span, points: &[(&str, f32)]) -> StatusDetails {
    let split_points = points
        .iter()
        .map(|(name, below)| LoadSplitPoint { key: key(name), below: *below, ..Default::default() })
        .collect();
    let busiest = vec![ShardWork { shard: 1, split_points, ..ShardWork::default() }];
    StatusDetails {
        key_space: Some(Box::new(KeySpace { readable: vec![readable], busiest })),
        ..StatusDetails::default()
    }
}

/// Records these rates of the shards s1, s2 and so on, every three seconds.
fn record(
    heat: &mut HeatMap,
    polls: std::ops::Range<u64>,
    rates: &[u64],
    details: &StatusDetails,
) -> ViewModel {
    let (map, mut response) = fixtures::healthy(3, rates.len() as u64);
    response.shard_loads.iter_mut().zip(rates).for_each(|(load, rate)| load.operations_per_s = *rate);
    let mut model = ViewModel::with_details(&map, &response, details);
    for poll in polls {
        model.now_ms = fixtures::NOW_MS + poll * 3000;
        heat.record(&map, &model, details);
    }
    model
}

fn ascii(heat: &HeatMap) -> String {
    let area = Rect::new(0, 0, 80, 21);
    let mut buffer = Buffer::empty(area);
    heat.draw(120_000, &mut buffer, area);
    TerminalCapabilities { coloured: false, ascii: true }.apply(&mut buffer);
    lines(&buffer)
}

fn assert_shows(frame: &str, parts: &[&str]) {
    for part in parts {
        assert!(frame.contains(part), "{part}\n{frame}");
    }
}

#[test]
fn hot_range_its_split_and_the_new_leader_are_visible_in_ascii() {
    let mut heat = HeatMap::default();
    let sampled = details(everything(), &[("cart/7", 0.05), ("user/005", 0.2), ("user/017", 0.4)]);
    record(&mut heat, 0..10, &[1000], &sampled);
    let before = ["cart/ ", ">user/01 ", "user/01 - (last key): load 600", "about 60%", "100% of all n2"];
    assert_shows(&ascii(&heat), &before);
    record(&mut heat, 10..20, &[400, 600], &sampled);
    let after = ["###|n3###", "s2 (leader n3)", "60% of all n3", "-48s", ". 1+  : 75+  * 150+  # 300+"];
    assert_shows(&ascii(&heat), &after);
    heat.step(-1);
    assert_eq!(heat.selected_shard(), Some(1));
    assert_shows(&ascii(&heat), &["user/ - user/01: load 200"]);
    heat.follow_hottest();
    assert_eq!(heat.selected_shard(), Some(2));
}

#[test]
fn the_data_replaces_the_load_while_the_window_has_none() {
    let mut heat = HeatMap::default();
    let sampled = details(everything(), &[("cart/7", 0.05), ("user/005", 0.2)]);
    record(&mut heat, 0..1, &[900, 0], &sampled);
    record(&mut heat, 1..40, &[0, 0], &details(everything(), &[]));
    assert_shows(&ascii(&heat), &["Load by key range"]);
    record(&mut heat, 40..41, &[0, 0], &details(everything(), &[]));
    let frame = ascii(&heat);
    assert_shows(&frame, &["Data by key range: 83.0 MiB", "cart/", "42M"]);
    assert_eq!(frame.matches("41M").count(), 1, "the rows of s1 have one size\n{frame}");

    let mut heat = HeatMap::default();
    record(&mut heat, 0..1, &[0; 28], &details(everything(), &[]));
    assert_shows(&ascii(&heat), &["83M", "s1 +1", "s27 +1"]);
}

#[test]
fn stray_requests_do_not_replace_the_data() {
    let (mut heat, unsampled) = (HeatMap::default(), details(everything(), &[]));
    record(&mut heat, 0..5, &[19, 1], &unsampled);
    assert_shows(&ascii(&heat), &["Data by key range", "load below 20 per shard"]);
    record(&mut heat, 5..6, &[20, 0], &unsampled);
    assert_shows(&ascii(&heat), &["Load by key range"]);
}

#[test]
fn only_readable_bounds_are_displayed() {
    let mut heat = HeatMap::default();
    let restricted = details(Span { start: key("user/02"), end: key("user/03") }, &[]);
    let model = record(&mut heat, 0..1, &[10, 90, 10, 10], &restricted);
    assert_eq!(model.shard(1).unwrap().range, "up to user/01", "REST returns this label");
    let frame = ascii(&heat);
    assert_shows(&frame, &["(hidden) - user/02"]);
    assert!(!frame.contains("user/01") && !frame.contains("user/03"), "{frame}");
    let outage = || Event::Outage(Box::new(model.clone()));
    let response = Sample { details: restricted, ..*sample(fixtures::healthy(3, 4)) };
    let mut app = app(false);
    for (event, third) in [
        (outage(), "(hidden)"),
        (Event::Response(Box::new(response)), "user/02 – (hidden)"),
        (outage(), "user/02 – (hidden)"),
    ] {
        app.update(event, Instant::now());
        let shown = app.view_model().unwrap();
        assert_eq!(shown.shard(1).unwrap().range, "up to (hidden)");
        assert_eq!(shown.shard(3).unwrap().range, third);
    }
    record(&mut heat, 1..2, &[10, 90, 10, 10], &StatusDetails::default());
    assert!(!ascii(&heat).contains("user/"));
}

#[test]
fn control_characters_stay_text() {
    let mut heat = HeatMap::default();
    record(&mut heat, 0..1, &[100], &details(everything(), &[("\x1bc/1", 0.1)]));
    assert_shows(&ascii(&heat), &["\\x1bc/"]);
}

#[test]
fn hot_shard_among_ten_thousand_has_its_own_row() {
    let mut rates = vec![50; 10_000];
    rates[7776] = 900;
    let mut heat = HeatMap::default();
    record(&mut heat, 0..10, &rates, &details(everything(), &[]));
    let begin = cpu_time::now();
    let frame = ascii(&heat);
    let took = cpu_time::now() - begin;
    assert_shows(&frame, &["user/7776 - user/7777: load 900", "s7777"]);
    assert!(took < Duration::from_millis(30), "{took:?}");
}
