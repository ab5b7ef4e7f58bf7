//! Tests of the matrix of links, on a terminal of 80 by 24 characters without colour or Unicode.

use std::sync::Arc;

use ratatui::buffer::Buffer;
use ratatui::layout::Rect;
use tokio::time::Instant;

use super::fixtures::{healthy, mark_silent};
use super::{app, press};
use crate::app::{Event, Sample};
use crate::draw::{draw, lines};
use crate::theme::TerminalCapabilities;
use nodenomad_client::StatusDetails;
use nodenomad_net::wire::{LinkEvidence, MapReply, MonitorReply, NodeEvidence};

fn down(node: u64) -> LinkEvidence {
    LinkEvidence {
        node,
        is_down: true,
        for_ms: 7000,
        lost: 14,
        cause: "no\x1b route".to_owned(),
        observed_ms: 0,
    }
}

fn observed(node: u64, links: Vec<LinkEvidence>) -> NodeEvidence {
    NodeEvidence { node, links, ..NodeEvidence::default() }
}

/// Returns the screen that `keys` lead to, without the side borders and with single spaces.
fn screen((map, response): (MapReply, MonitorReply), evidence: Vec<NodeEvidence>, keys: &str) -> String {
    let mut app = app(false);
    let details = StatusDetails { evidence, ..StatusDetails::default() };
    app.update(Event::Response(Box::new(Sample::new(Arc::new(map), response, details))), Instant::now());
    press(&mut app, keys);
    let mut buffer = Buffer::empty(Rect::new(0, 0, 80, 24));
    draw(&app, &mut buffer);
    TerminalCapabilities { coloured: false, ascii: true }.apply(&mut buffer);
    let words = |line: &str| line.trim_matches('|').split_whitespace().collect::<Vec<_>>().join(" ");
    lines(&buffer).lines().map(words).collect::<Vec<_>>().join("\n")
}

#[tokio::test(start_paused = true)]
async fn every_state_of_a_link_has_its_own_text() {
    let (map, mut response) = healthy(4, 4);
    mark_silent(&mut response, 4);
    response.nodes[0].links.remove(0);
    response.nodes[1].links[0].round_trip_us = 120_000;
    let lossy = LinkEvidence { is_down: false, lost: 3, ..down(3) };
    // The last report of n4 is out of date.
    let evidence = vec![
        observed(1, vec![lossy, down(4)]),
        observed(2, vec![down(4)]),
        observed(3, vec![down(4)]),
        observed(4, vec![down(1)]),
    ];
    let text = screen((map, response), evidence, "5");
    let expected = [
        "n1 n2 n3 n4",
        "n1 . up ! 3% x down",
        "n2 ! 120 . 1.5 x down",
        "n3 1.2 1.5 . x down",
        "n4 ? ? ? .",
        "n1>n4 down for 7s: no\\x1b route",
    ];
    assert!(text.contains(&expected.join("\n")) && !text.contains("worst of"), "{text}");
}

#[tokio::test(start_paused = true)]
async fn down_link_among_a_hundred_nodes_is_shown() {
    let text = screen(healthy(100, 4), vec![observed(40, vec![down(70)])], "5");
    assert!(text.contains("; worst of 100 nodes") && text.contains("n8 n9 n70\n"), "{text}");
    assert!(text.lines().any(|line| line.starts_with("n40 12 ") && line.ends_with(" x down")), "{text}");
}

#[tokio::test(start_paused = true)]
async fn down_link_is_not_shown_as_a_long_round_trip() {
    let cut = |keys: &str| {
        let (map, mut response) = healthy(3, 4);
        response.nodes[0].links[1].round_trip_us = 400_000;
        screen((map, response), vec![observed(1, vec![down(3)])], keys)
    };
    let overview = cut("1");
    assert!(overview.contains("the link from n1") && !overview.contains("round trip"), "{overview}");
    let meta_shard = cut("3");
    assert!(meta_shard.contains("link down"), "{meta_shard}");
}
