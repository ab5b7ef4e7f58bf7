//! The incident "a node restarted and a setting changed some hours ago", with the events that the nodes have recorded.

use std::ops::RangeInclusive;

use nodenomad_model::metadata::access::Verb;
use nodenomad_node::features::history_recorder::recorder::Recorder;
use nodenomad_simulation::{World, for_seeds};
use nodenomad_view::humanize::datetime;
use tokio::time::sleep;

use super::{SECOND, execute};
use crate::query::restricted_client;

const HOUR_MS: u64 = 3_600_000;
/// `events` prints whole seconds, and the nodes' clocks differ slightly.
const TOLERANCE_MS: u64 = 2_000;

/// Starts the recorder of a production node, which a simulated node lacks.
fn record_history(world: &World, n: usize) {
    drop(world.machine(n).spawn(|node| {
        let requests = &node.requests;
        let recorder = Recorder {
            disk: requests.disk.clone(),
            exec: requests.exec,
            clock: requests.clock.clone(),
            wal: node.wal.clone(),
            shards: node.shards.clone(),
            view: node.view.clone(),
            metadata: requests.metadata.clone(),
            reports: node.reports.clone(),
            addresses: requests.addresses.clone(),
            disk_space: requests.disk_space.clone(),
            requests: requests.counts.clone(),
            clients: requests.clients.clone(),
        };
        recorder.run()
    }));
}

/// Hours of heartbeats are too slow to simulate, so all clocks jump ahead together.
async fn pass_hours(world: &World, hours: u64) {
    let jump_ms = (hours * HOUR_MS) as i64;
    sleep(20 * SECOND).await;
    for machine in (0..world.count()).map(|n| world.machine(n)) {
        machine.wall.skip_ms(jump_ms);
        machine.wall.set_offset_ms(machine.wall.offset_ms() + jump_ms);
    }
    sleep(10 * SECOND).await;
}

/// The times from `begin_ms` until now, as text that sorts like them.
fn period(begin_ms: u64, now_ms: u64) -> RangeInclusive<String> {
    datetime(begin_ms - TOLERANCE_MS)..=datetime(now_ms + TOLERANCE_MS)
}

#[test]
fn events_and_top_show_a_restart_and_a_change_of_hours_ago() {
    const TEST: &str = "events_and_top_show_a_restart_and_a_change_of_hours_ago";
    for_seeds(TEST, [1], |world| async move {
        let client = world.start_cluster(3).await;
        (0..3).for_each(|n| record_history(&world, n));
        world.transfer_all_leaders(&client, 0).await;
        let all = Verb::ALL.map(|verb| (verb.name(), ""));
        let ann = restricted_client(&world, "ann", &all).await;
        let bob = restricted_client(&world, "bob", &all).await;
        sleep(10 * SECOND).await;

        let now_ms = |hours: u64| world.now_ms() + hours * HOUR_MS;
        let begin_ms = now_ms(0);
        world.machine(2).crash();
        assert!(world.machine(2).start().await);
        record_history(&world, 2);
        let restart = period(begin_ms, now_ms(0));
        pass_hours(&world, 3).await;
        let begin_ms = now_ms(3);
        execute(&ann, "config set slow_ms 5").await.unwrap();
        let change = period(begin_ms, now_ms(3));
        pass_hours(&world, 5).await;

        // A relative time would refer to the real clock.
        let since = |hours_ago: u64| format!("events --since {}", datetime(now_ms(8 - hours_ago) - HOUR_MS));
        let listed = execute(&bob, &since(8)).await.unwrap();
        let recent = execute(&bob, &since(0)).await.unwrap();
        let screen = execute(&bob, "top --once --screen activity").await.unwrap();
        for (event, when, user, age) in
            [("n3 restarted", restart, "-", "8h"), ("slow_ms changed to 5", change, "ann", "5h")]
        {
            let line = listed.lines().find(|line| line.contains(event));
            let cells: Vec<&str> = line.unwrap_or_else(|| panic!("{listed}")).split_whitespace().collect();
            assert!(when.contains(&cells[0].to_owned()) && cells[2] == user, "{when:?}\n{listed}");
            assert!(!recent.contains(event), "{recent}");
            let is_row = |line: &str| {
                let has = |cell: &str| line.split_whitespace().any(|it| it == cell);
                line.contains(event) && has(age) && (user == "-" || has(user))
            };
            assert!(screen.lines().any(is_row), "{event}\n{screen}");
        }
    });
}
