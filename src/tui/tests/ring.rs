//! Tests of the ring screen, on the cells of whole frames.

use nodenomad_net::wire::{MapReply, MigrationStatus, MonitorReply};
use ratatui::buffer::Buffer;
use tokio::time::Instant;

use super::{app, deliver, fixtures, press, render};
use crate::draw::lines;
use crate::theme::{TerminalCapabilities, node_color};

const SIZES: [(u16, u16); 2] = [(80, 24), (160, 48)];

/// Draws the ring screen after these keys. `e` leaves only the ring.
fn ring(cluster: &(MapReply, MonitorReply), keys: &str, size: (u16, u16)) -> Buffer {
    let mut app = app(false);
    deliver(&mut app, cluster.clone(), Instant::now());
    press(&mut app, &format!("2{keys}"));
    render(&app, size)
}

/// Counts the cells in a node's colour whose characters are in a range.
fn cells(buffer: &Buffer, node: u64, symbols: std::ops::RangeInclusive<&str>) -> f64 {
    let own = buffer.content.iter().filter(|cell| cell.fg == node_color(node));
    own.filter(|cell| symbols.contains(&cell.symbol())).count() as f64
}

#[tokio::test(start_paused = true)]
async fn arcs_are_sized_by_data_or_by_load_in_the_colour_of_their_leader() {
    // n2 leads s1, and n3 leads s2. Neither has another replica.
    let (mut map, mut response) = fixtures::healthy(3, 2);
    map.shards[1..].iter_mut().for_each(|shard| shard.replicas.truncate(1));
    response.shard_loads[1].operations_per_s = 300;
    let cluster = (map, response);
    for (keys, expected) in [("e", 42.0 / 41.0), ("es", 3.0)] {
        let buffer = ring(&cluster, keys, SIZES[1]);
        let ratio = cells(&buffer, 3, "⠁"..="⣿") / cells(&buffer, 2, "⠁"..="⣿");
        assert!((ratio / expected - 1.0).abs() < 0.1, "{ratio}\n{}", lines(&buffer));
    }
}

#[tokio::test(start_paused = true)]
async fn a_move_fills_with_the_colour_of_its_target_among_any_number_of_shards() {
    for shards in [1, 10_000] {
        let mut cluster = fixtures::healthy(5, shards);
        for size in SIZES {
            let steps = [("transfer", 0), ("transfer", 50), ("verify", 100)];
            let filled = steps.map(|(stage, bytes_done)| {
                cluster.1.migrations = vec![MigrationStatus {
                    id: 1,
                    shard: 1,
                    source_node: 3,
                    target_node: 5,
                    stage: stage.to_owned(),
                    state: "running".to_owned(),
                    bytes_done,
                    bytes_total: 100,
                    ..MigrationStatus::default()
                }];
                let buffer = ring(&cluster, "e", size);
                let text = lines(&buffer);
                assert!(text.contains("n3 → n5") && text.contains(&format!(" {bytes_done}%")), "{text}");
                let copied = cells(&buffer, 5, "▀"..="▟");
                copied / (copied + cells(&buffer, 3, "░"..="░"))
            });
            assert!(filled[0] == 0.0 && (0.25..=0.75).contains(&filled[1]) && filled[2] == 1.0, "{filled:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn without_colour_the_tracks_show_the_numbers_of_their_nodes() {
    for (coloured, ascii) in [(false, false), (true, true)] {
        let mut buffer = ring(&fixtures::healthy(3, 1), "", SIZES[0]);
        TerminalCapabilities { coloured, ascii }.apply(&mut buffer);
        let text = lines(&buffer);
        let middle =
            text.lines().find(|line| line.contains("leader n2") && line.contains("222")).expect(&text);
        let mut digits: Vec<char> = middle.chars().take(20).filter(char::is_ascii_digit).collect();
        digits.dedup();
        assert_eq!(digits, ['2', '1', '3'], "{text}");
        assert!(text.contains("hash order n"), "{text}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_shard_without_a_leader_is_crossed_out() {
    let mut cluster = fixtures::healthy(5, 1);
    [2, 3].into_iter().for_each(|node| fixtures::mark_silent(&mut cluster.1, node));
    let buffer = ring(&cluster, "e", SIZES[0]);
    assert!(lines(&buffer).contains("✖✖✖") && cells(&buffer, 4, "⠁"..="⣿") > 0.0, "{}", lines(&buffer));
    assert_eq!(cells(&buffer, 2, "⠁"..="⣿"), 0.0);
}
