//! Blocked clients of one queue: their order, shared commits, and clients that leave.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc;

use super::pushes::{restricted_user, two_gateways};
use super::*;
use crate::support::commands::eventually;
use crate::support::stalls::repeat_if_stalled;

fn wait_for_blocked(line: &mut RespConnection, count: usize) {
    let begin = Instant::now();
    while !line.request("INFO clients").contains(&format!(r"blocked_clients:{count}\r")) {
        assert!(begin.elapsed() < TIMEOUT, "{count} clients are not blocked");
    }
}

/// Blocks one new connection for each command, in this order.
fn block_all(port: u16, commands: impl IntoIterator<Item = String>) -> Vec<RespConnection> {
    let mut observer = RespConnection::open(port);
    wait_for_blocked(&mut observer, 0);
    let block = |(number, command): (usize, String)| {
        let mut line = RespConnection::open(port);
        line.post(&command);
        wait_for_blocked(&mut observer, number + 1);
        line
    };
    commands.into_iter().enumerate().map(block).collect()
}

#[test]
fn many_blocked_clients_share_a_commit_and_keep_their_order() {
    // More than fit in one round.
    const CLIENTS: usize = 140;
    const COMMITS: &str = r#"nodenomad_request_seconds_count{operation="commit"}"#;
    let (cluster, port) = start_gateway("admin");
    let mut line = RespConnection::open(port);
    assert_eq!(line.ask("XGROUP CREATE stream group 0 MKSTREAM"), "+OK");
    let pops = ["BLPOP list:empty list 0", "BLMOVE list list:done# LEFT LEFT 0", "BLMPOP 0 1 list LEFT"];
    for (count, commands, push, commits_max) in [
        (CLIENTS, &pops[..], "RPUSH list item#", 6.0),
        // Only a commit within one shard can have several versions of a key.
        (12, &["BLPOP empty list 0", "BLMOVE list done# LEFT LEFT 0"], "RPUSH list item#", 12.0),
        (30, &["BZPOPMIN zset 0", "BZMPOP 0 1 zset MIN"], "ZADD zset # item#", 6.0),
        (30, &["XREADGROUP GROUP group c# COUNT 1 BLOCK 0 STREAMS stream >"], "XADD stream 1-# item# v", 6.0),
    ] {
        let numbered = |text: &str, number: usize| text.replace('#', &number.to_string());
        let mut clients = block_all(port, (0..count).map(|n| numbered(commands[n % commands.len()], n)));
        let commits = cluster.nodes[0].current_metric(COMMITS);
        let pushes = Vec::from_iter((0..count - 1).map(|n| numbered(push, n)));
        line.pipeline(&format!("MULTI; {}; EXEC", pushes.join("; ")));
        for (number, client) in clients.iter_mut().enumerate() {
            if number == count - 1 {
                let commits = cluster.nodes[0].current_metric(COMMITS) - commits;
                assert!((1.0..=commits_max).contains(&commits), "{commits} commits for {push}");
                wait_for_blocked(&mut line, 1);
                line.ask(&numbered(push, number));
            }
            let reply = client.next_words();
            assert!(reply.split(' ').any(|word| word == format!("item{number}")), "{number}: {reply}");
        }
    }
    assert_eq!(
        line.pipeline("EXISTS list zset; LRANGE list:done136 0 -1; LRANGE done9 0 -1"),
        [":0", "item136", "item9"]
    );
}

#[test]
fn a_client_that_leaves_or_fails_does_not_affect_the_others() {
    let (cluster, port) = start_gateway("admin");
    let open_as_ann = restricted_user(&cluster, port, &["read:q", "write:q"]);
    let [mut line, mut unblocked] = [port; 2].map(RespConnection::open);
    assert_eq!(line.ask("SET string x"), "+OK");
    let commands =
        ["BZPOPMIN q 0", "BLPOP q 0", "BLPOP q 0", "BLMOVE q string LEFT LEFT 0", "BLPOP q 0", "BLPOP q 0"];
    let mut clients = block_all(port, commands.map(str::to_owned));
    let (id, mut ann) = (unblocked.id(), open_as_ann());
    unblocked.post("BLPOP q 0");
    wait_for_blocked(&mut line, 7);
    ann.post("BLPOP q 0");
    wait_for_blocked(&mut line, 8);
    assert_eq!(line.ask("BLPOP q 0.01"), "nil");
    assert_eq!([line.ask(&format!("CLIENT UNBLOCK {id}")), unblocked.next_words()], [":1", "nil"]);
    drop(clients.remove(1));
    wait_for_blocked(&mut line, 6);
    assert_eq!(line.ask("RPUSH q a b c d e"), ":5");
    let replies = Vec::from_iter(clients[1..].iter_mut().chain([&mut ann]).map(RespConnection::next_words));
    assert!(replies[1].starts_with("-WRONGTYPE"), "{replies:?}");
    assert_eq!([0, 2, 3, 4].map(|at| &replies[at][..]), ["q a", "q b", "q c", "q d"]);
    // A client that times out at once still sees the element, although another client waits for the key.
    assert_eq!(line.ask("BLPOP q 0.000001"), "q e");
}

#[test]
fn an_error_of_one_client_in_a_round_reaches_only_that_client() {
    let (cluster, port) = start_gateway("admin");
    let mut line = RespConnection::open(port);
    let commands = ["BLPOP q 0", "BLMOVE q full/list LEFT LEFT 0", "BLPOP q 0"];
    let mut clients = block_all(port, commands.map(str::to_owned));
    // The class refuses the move, which has already been admitted.
    cluster.nomad(&["class", "set", "full/", "persistent", "writes=available", "-y"]);
    eventually(|| {
        line.ask("RPUSH source x");
        line.ask("LMOVE source full/list LEFT LEFT").starts_with('-')
    });
    assert_eq!(line.ask("RPUSH q a b"), ":2");
    let replies = Vec::from_iter(clients.iter_mut().map(RespConnection::next_words));
    assert!(replies[0] == "q a" && replies[1].starts_with('-') && replies[2] == "q b", "{replies:?}");
}

#[test]
#[ignore = "slow"]
fn timeouts_and_unblocking_lose_no_element() {
    const ITEMS: usize = 600;
    let ((_cluster, ports), is_done) = (two_gateways(), AtomicBool::new(false));
    let mut popped: Vec<String> = std::thread::scope(|scope| {
        let (mut producer, mut ids, rng) = (RespConnection::open(ports[0]), Vec::new(), Rng::from_seed(1));
        let consumers = Vec::from_iter((0..12).map(|number| {
            let (mut line, is_done) = (RespConnection::open(ports[number % 2]), &is_done);
            ids.extend((number % 2 == 0).then(|| line.id()));
            let command = format!("BLPOP q {}", [0.001, 0.005, 0.2][number % 3]);
            scope.spawn(move || {
                let begin = Instant::now();
                let replies = std::iter::repeat_with(|| line.ask(&command));
                let replies = replies.take_while(|reply| {
                    reply != "nil" || !is_done.load(Ordering::Relaxed) && begin.elapsed() < 6 * TIMEOUT
                });
                Vec::from_iter(replies.filter(|reply| reply != "nil"))
            })
        }));
        for first in (0..ITEMS).step_by(6) {
            let items = Vec::from_iter((first..first + 6).map(|item| item.to_string()));
            assert!(producer.ask(&format!("RPUSH q {}", items.join(" "))).starts_with(':'));
            producer.ask(&format!("CLIENT UNBLOCK {}", ids[rng.between(0, 6) as usize]));
        }
        eventually(|| producer.ask("LLEN q") == ":0");
        is_done.store(true, Ordering::Relaxed);
        consumers.into_iter().flat_map(|consumer| consumer.join().unwrap()).collect()
    });
    let expected = BTreeSet::from_iter((0..ITEMS).map(|item| format!("q {item}")));
    popped.sort();
    assert_eq!(popped, Vec::from_iter(expected));
}

#[test]
#[ignore = "slow"]
fn the_clients_of_all_nodes_get_their_share() {
    repeat_if_stalled(pop_on_two_nodes);
}

fn pop_on_two_nodes() {
    const ITEMS: usize = 40;
    let (mut cluster, ports) = two_gateways();
    let (mut lines, (sender, receiver)) = (ports.map(RespConnection::open), mpsc::channel());
    for node in [0, 0, 1, 1] {
        let (mut line, sender) = (RespConnection::open(ports[node]), sender.clone());
        // The thread ends with its node.
        std::thread::spawn(move || {
            while let Some(reply) = line.try_request("BLPOP q 0") {
                _ = sender.send((node, reply));
            }
        });
    }
    let mut shares = [0; 2];
    for item in 0..ITEMS {
        lines.iter_mut().for_each(|line| wait_for_blocked(line, 2));
        assert_eq!(lines[0].ask(&format!("RPUSH q item{item}")), ":1");
        let (node, reply) = receiver.recv_timeout(TIMEOUT).unwrap();
        assert!(reply.contains(&format!(r"item{item}\r")), "{reply}");
        shares[node] += 1;
    }
    // The shares are equal unless a node stalls.
    assert!(shares.iter().all(|share| *share >= ITEMS * 3 / 10), "{shares:?}");
    // A node that has stopped does not hold up the queue, although it has announced the oldest clients.
    lines.iter_mut().for_each(|line| wait_for_blocked(line, 2));
    cluster.nodes[1].kill();
    for item in 0..4 {
        eventually(|| lines[0].ask(&format!("RPUSH q last{item}")).starts_with(':'));
        while !receiver.recv_timeout(TIMEOUT).unwrap().1.contains(&format!("last{item}")) {}
    }
}
