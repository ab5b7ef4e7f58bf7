//! Tests of the controller, alone and in real QUIC connections over a simulated link.
//!
//! With `NODENOMAD_TEST_ALL=1`, each transfer lasts 20 s at 200 Mbit/s. `--nocapture` shows the figures.

mod link;

use super::*;
use link::{Link, Network, Outcome, Sender};

const MTU: u16 = 1200;

/// A link between regions, with a queue of one round trip.
const LONG: Link =
    Link { mbit_per_s: 200, rtt: ms(30), loss: 0.0, queue: ms(30), mark_after: None, pause: Duration::ZERO };
const LOSSY: Link = Link { loss: 0.001, ..LONG };
/// Competing flows need many seconds to converge, and a slower link makes those cheaper.
const SLOW: Link = Link { mbit_per_s: 40, ..LONG };

const fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

/// Starts the senders one second apart, and measures the time after the last one has started.
fn transfer(link: Link, senders: &[Sender], duration: Duration) -> Outcome {
    let (link, duration) = match std::env::var_os("NODENOMAD_TEST_ALL") {
        Some(_) => (Link { mbit_per_s: LONG.mbit_per_s, ..link }, ms(20_000)),
        None => (link, duration),
    };
    let mut network = Network::new(link, 1);
    for (index, sender) in senders.iter().enumerate() {
        if index > 0 {
            network.run(ms(1000));
        }
        network.connect(*sender);
        network.send();
    }
    let outcome = network.run(duration);
    println!("{senders:?} on {link:?}\n    {outcome}");
    outcome
}

/// Acknowledges packets that each took `rtt`, one after the other, and returns the time of the last.
fn acknowledge(path: &mut PathEstimate, mut now: Instant, packets: u64, rtt: Duration) -> Instant {
    for _ in 0..packets {
        now += ms(1);
        path.record_ack(now, now - rtt, MTU.into());
    }
    now
}

#[test]
fn only_light_loss_without_a_queue_is_ignored() {
    let start = Instant::now();
    let mut calm = LongLinkCubic::new(Arc::default(), start, MTU);
    let now = acknowledge(&mut calm.path, start + ms(1000), 100, ms(40));
    let is_ignored = |controller: &LongLinkCubic, is_persistent, packets: u64| {
        let mut after = controller.clone();
        after.on_congestion_event(now, now, is_persistent, packets * u64::from(MTU));
        after.window() == controller.window()
    };
    assert!(is_ignored(&calm, false, 9));
    assert!(!is_ignored(&calm, false, 10), "heavy loss");
    assert!(!is_ignored(&calm, false, 0), "an ECN mark");
    assert!(!is_ignored(&calm, true, 2), "persistent congestion");

    let after = |lost, acked, rtt| {
        let mut controller = calm.clone();
        controller.path.record_loss(lost);
        acknowledge(&mut controller.path, now, acked, rtt);
        controller
    };
    assert!(!is_ignored(&after(9, 999, ms(40)), false, 1), "the tenth loss in 1,000 packets");
    assert!(is_ignored(&after(5000, 1000, ms(40)), false, 1), "earlier losses have expired");
    assert!(is_ignored(&after(0, 200, ms(49)), false, 1), "a short queue");
    assert!(!is_ignored(&after(0, 200, ms(50)), false, 1), "a standing queue");
    assert!(is_ignored(&after(0, 70, ms(80)), false, 1), "a delay of less than a round trip");
}

#[test]
fn low_rate_does_not_keep_the_window_small_in_a_data_center() {
    let start = Instant::now();
    for (mtu, rtt_min, can_grow) in [(6400, ms(1), true), (6400, ms(20), false), (MTU, ms(1), false)] {
        let mut controller = LongLinkCubic::new(Arc::default(), start, mtu);
        acknowledge(&mut controller.path, start + ms(1000), 100, ms(20));
        assert_eq!(controller.window_limit(rtt_min) >= DATA_CENTER_WINDOW_BYTES, can_grow);
    }
}

#[test]
fn lossless_link_is_filled() {
    for sender in [Sender::Snapshot, Sender::Cubic] {
        assert!(transfer(LONG, &[sender], ms(1000)).shares[0] > 0.8);
    }
}

#[test]
fn light_loss_does_not_slow_the_sender() {
    for sender in [Sender::Snapshot, Sender::Backup] {
        assert!(transfer(LOSSY, &[sender], ms(1500)).shares[0] > 0.8);
    }
    assert!(transfer(LOSSY, &[Sender::Cubic], ms(4000)).shares[0] < 0.2);
}

#[test]
fn pauses_of_a_host_are_not_taken_for_a_queue() {
    assert!(transfer(Link { pause: ms(10), ..LOSSY }, &[Sender::Snapshot], ms(1500)).shares[0] > 0.7);
    // Here a pause is a hundred times as long as the round trip.
    let local = Link { rtt: Duration::from_micros(200), pause: ms(20), ..LONG };
    assert!(transfer(local, &[Sender::Snapshot], ms(500)).shares[0] > 0.75);
}

#[test]
fn heavy_loss_slows_the_sender() {
    assert!(transfer(Link { loss: 0.02, ..LONG }, &[Sender::Snapshot], ms(4000)).shares[0] < 0.1);
}

#[test]
fn deep_queue_is_not_filled() {
    let outcome = transfer(Link { queue: ms(300), ..LONG }, &[Sender::Snapshot], ms(1500));
    assert!(outcome.shares[0] > 0.8);
    assert!(outcome.heartbeat_wait < ms(50) && outcome.heartbeat_loss == 0.0);
}

#[test]
fn ecn_keeps_the_queue_short() {
    let link = Link { queue: ms(300), mark_after: Some(ms(5)), ..LONG };
    let outcome = transfer(link, &[Sender::Snapshot], ms(1500));
    assert!(outcome.shares[0] > 0.7 && outcome.heartbeat_wait < ms(25));
}

#[test]
fn link_is_shared_with_a_cubic_flow() {
    for senders in [[Sender::Cubic, Sender::Snapshot], [Sender::Snapshot, Sender::Cubic]] {
        let outcome = transfer(SLOW, &senders, ms(6000));
        assert!(outcome.shares.iter().all(|share| *share > 0.2));
        assert!(outcome.heartbeat_loss < 0.02);
    }
}

#[test]
fn neither_flow_starves_in_a_deep_or_shallow_queue() {
    for queue in [ms(90), ms(3)] {
        let outcome = transfer(Link { queue, ..SLOW }, &[Sender::Cubic, Sender::Snapshot], ms(6000));
        assert!(outcome.shares.iter().all(|share| *share > 0.1));
        assert!(outcome.heartbeat_loss < 0.08);
    }
}

#[test]
fn longer_route_is_not_taken_for_a_queue() {
    let mut network = Network::new(Link { rtt: ms(5), queue: ms(150), ..SLOW }, 1);
    network.connect(Sender::Snapshot);
    network.run(ms(1000));
    network.link.rtt = ms(150);
    network.send();
    network.run(ms(1500));
    let outcome = network.run(ms(1000));
    assert!(outcome.shares[0] > 0.9, "{outcome}");
}

#[test]
fn seed_determines_the_run() {
    let run = |seed| {
        let mut network = Network::new(Link { loss: 0.005, ..SLOW }, seed);
        network.connect(Sender::Snapshot);
        network.send();
        network.run(ms(500))
    };
    assert_eq!(run(1), run(1));
    assert_ne!(run(1), run(2));
}
