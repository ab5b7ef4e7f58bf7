//! Tests of the health messages, on the sample clusters.

use nodenomad_net::wire::WorkerStatus;
use nodenomad_view::view_model::ViewModel;

use super::fixtures::{self, healthy};
use crate::theme::Severity;

fn texts(model: &ViewModel) -> Vec<(Severity, String)> {
    model.messages.iter().map(|message| (message.state, message.text.clone())).collect()
}

#[test]
fn healthy_cluster_has_one_message() {
    let (map, response) = healthy(3, 4);
    let model = ViewModel::new(&map, &response);
    let all = "all 5 shards are healthy".to_owned();
    assert_eq!(texts(&model), [(Severity::Good, all)]);
    assert_eq!(model.nodes.iter().map(|node| node.share_permille).sum::<u64>(), 999);
    assert_eq!(model.shard(1).unwrap().operations_per_s, 100);
}

#[test]
fn throttling_and_backlog_are_reported_per_node() {
    let (map, mut response) = healthy(3, 4);
    fixtures::mark_silent(&mut response, 3);
    let state = |node, subject: &str, detail: &str, for_ms| WorkerStatus {
        node,
        kind: "storage".to_owned(),
        subject: subject.to_owned(),
        detail: detail.to_owned(),
        for_ms,
        ..WorkerStatus::default()
    };
    let model = ViewModel::new(&map, &response).with_workers(&[
        state(1, "throttle", "", 7000),
        state(1, "compaction", "120 MiB, up to 14 runs deep", 0),
        state(1, "added by a later release", "", 0),
        state(2, "throttle", "", 960_000),
        state(3, "throttle", "", 960_000),
    ]);
    let (before, mut added) = (texts(&ViewModel::new(&map, &response)), texts(&model));
    added.retain(|message| !before.contains(message));
    let expected = [
        (Severity::Warning, "n2: writes throttled for 16m; flushes or compactions lag"),
        (Severity::Busy, "n1: writes throttled for 7s; flushes or compactions lag"),
        (Severity::Busy, "n1: compaction backlog of 120 MiB, up to 14 runs deep"),
    ];
    assert_eq!(added, expected.map(|(severity, text)| (severity, text.to_owned())));
    assert_eq!(model.health.workers, [], "these states are not tasks");
}

#[test]
fn distant_nodes_are_reported() {
    let (map, mut response) = healthy(3, 4);
    response.nodes[0].links[1].round_trip_us = 250_000;
    assert_eq!(ViewModel::new(&map, &response).messages.len(), 1);
    response.nodes[0].links[1].round_trip_us = 330_000;
    let messages = texts(&ViewModel::new(&map, &response));
    let far = "n1: round trip to n3 is 330 ms; leaders wait at most 400 ms".to_owned();
    assert_eq!(messages[0], (Severity::Warning, far));
    fixtures::mark_silent(&mut response, 3);
    let messages = texts(&ViewModel::new(&map, &response));
    assert!(messages.iter().all(|(_, text)| !text.contains("round trip")), "{messages:?}");
}

#[test]
fn messages_are_sorted_by_severity_and_problems_have_hints() {
    let (map, mut response) = healthy(3, 4);
    fixtures::mark_silent(&mut response, 2);
    response.nodes[0].free_bytes = 10 << 30;
    response.node_loads[2].clock_ahead_ms = -300;
    let model = ViewModel::new(&map, &response);
    let messages = texts(&model);
    let texts: Vec<&str> = messages.iter().map(|(_, text)| text.as_str()).collect();
    assert!(messages.is_sorted_by_key(|(state, _)| std::cmp::Reverse(*state)), "{messages:?}");
    for expected in ["n2 is silent for 7s", "n1: disk 90% full", "n3: clock 300 ms behind"] {
        assert!(texts.contains(&expected), "{expected}: {texts:?}");
    }
    assert!(texts.iter().any(|text| text.ends_with("of 3 replicas")), "{texts:?}");
    assert!(model.messages.iter().all(|one| one.state == Severity::Good
        || !one.hint.is_empty()
        || one.text.contains("have a leader")));
    assert_eq!(model.state(), Severity::Bad);
}
