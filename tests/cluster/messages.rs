//! Pub/sub delivery while nodes crash, pause or are partitioned.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use nodenomad_redis::txn::wait_queue::POLL_INTERVAL;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};

use nodenomad_simulation::resp::{RedisGateways, RespReply, split_args};
use nodenomad_simulation::{World, for_first, for_seeds};

const CHANNELS: [&str; 6] = ["art", "film", "news", "sport", "tech", "world"];
/// The machine that has no faults.
const SAFE: usize = 0;

/// The messages that one subscriber received on one channel. A new segment starts each time the subscriber is
/// notified of a gap.
type Inbox = Rc<RefCell<Vec<Segment>>>;

#[derive(Debug)]
struct Segment {
    /// Number of publishes that started before this subscription. The subscriber does not have to receive
    /// those.
    started: u64,
    received: Vec<String>,
}

/// The state of one channel: how many publishes have started, and whether publishing should stop.
#[derive(Default)]
struct Channel {
    name: &'static str,
    started: Cell<u64>,
    stop: Cell<bool>,
}

/// Subscribes on machine `n` to a channel, by name or by pattern, for as long as the process lives.
async fn subscribe(world: &World, n: usize, channel: &Rc<Channel>, is_pattern: bool) -> Inbox {
    let inbox = Inbox::default();
    let (shared_inbox, channel) = (inbox.clone(), channel.clone());
    world.machine(n).spawn(move |node| async move {
        loop {
            let mut listener = node.requests.messages.new_subscriber(Default::default());
            listener.subscribe(&Bytes::from_static(channel.name.as_bytes()), is_pattern).unwrap();
            shared_inbox.borrow_mut().push(Segment { started: channel.started.get(), received: Vec::new() });
            while let Some(received) = listener.next().await {
                let text = String::from_utf8(received.message.to_vec()).unwrap();
                shared_inbox.borrow_mut().last_mut().unwrap().received.push(text);
            }
        }
    });
    world
        .until("the subscription is active", Duration::from_secs(1), || async { !inbox.borrow().is_empty() })
        .await;
    inbox
}

/// Publishes consecutive numbers on machine `n`. The task returns how many it published.
fn publish(world: &Rc<World>, n: usize, channel: &Rc<Channel>) -> JoinHandle<u64> {
    let (world, channel) = (world.clone(), channel.clone());
    tokio::task::spawn_local(async move {
        for number in 1.. {
            channel.started.set(channel.started.get() + 1);
            let (name, message) =
                (Bytes::from_static(channel.name.as_bytes()), Bytes::from(format!("{n}:{number}")));
            let published = world
                .machine(n)
                .spawn(move |node| async move { node.requests.messages.publish(name, message).await });
            let published = timeout(Duration::from_secs(5), published).await;
            published.expect("a publish does not wait long for any node").unwrap();
            if channel.stop.get() {
                return number;
            }
            sleep(world.random_duration_ms(0, 30)).await;
        }
        unreachable!("the range is unbounded")
    })
}

/// Asserts that a subscriber received each of one publisher's `last` messages exactly once, or was notified
/// of a gap.
fn assert_no_silent_gap(inbox: &Inbox, last: u64, subscriber: &str) {
    let number = |text: &String| text.split_once(':').unwrap().1.parse::<u64>().unwrap();
    let (inbox, mut all) = (inbox.borrow(), BTreeSet::new());
    for segment in &*inbox {
        let is_new = segment.received.iter().all(|text| all.insert(number(text)));
        assert!(is_new, "{subscriber} received a message twice: {segment:?}");
    }
    let segment = inbox.last().unwrap();
    let later = segment.received.iter().map(number).filter(|number| *number > segment.started);
    assert!(later.eq(segment.started + 1..=last), "{subscriber} was not notified of a gap: {segment:?}");
}

/// Runs `faults` while the safe machine publishes numbers on all channels. Every subscriber must receive each
/// number or be notified of a gap. Subscribers on the `undisturbed` machines must have no gap.
async fn assert_delivery_during<F: Future<Output = ()>>(world: &Rc<World>, undisturbed: &[usize], faults: F) {
    let channels = CHANNELS.map(|name| Rc::new(Channel { name, ..Channel::default() }));
    let mut inboxes = Vec::new();
    for n in 0..world.count() {
        for channel in &channels {
            inboxes.push((n, channel.name, subscribe(world, n, channel, n % 2 == 1).await));
        }
    }
    let publishing = channels.each_ref().map(|channel| publish(world, SAFE, channel));
    sleep(world.random_duration_ms(500, 1000)).await;
    faults.await;
    // A node that did not respond is retried within this time.
    sleep(Duration::from_secs(5)).await;
    channels.iter().for_each(|channel| channel.stop.set(true));
    for (channel, publishing) in channels.iter().zip(publishing) {
        let last = publishing.await.unwrap();
        sleep(Duration::from_millis(100)).await;
        for (n, _, inbox) in inboxes.iter().filter(|(_, name, _)| *name == channel.name) {
            let subscriber = format!("the subscriber of {} on machine {n}", channel.name);
            if undisturbed.contains(n) {
                assert_eq!(inbox.borrow().len(), 1, "{subscriber} has no gap");
            }
            // A subscriber in a process that crashed no longer exists.
            if world.machine(*n).starts() == 1 {
                assert_no_silent_gap(inbox, last, &subscriber);
            }
        }
    }
}

/// The sequencer of each channel crashes and restarts several times, at random points.
#[test]
fn messages_are_delivered_when_the_sequencer_crashes() {
    for_first("messages_are_delivered_when_the_sequencer_crashes", 1..=2, |world| async move {
        world.start_cluster(4).await;
        let dying = world.clone();
        let faults = async move {
            for victim in [1, 2, 1, 2] {
                dying.machine(victim).crash();
                sleep(dying.random_duration_ms(500, 3000)).await;
                assert!(dying.machine(victim).start().await);
                sleep(dying.random_duration_ms(500, 3000)).await;
            }
        };
        assert_delivery_during(&world, &[SAFE, 3], faults).await;
    });
}

/// A machine is paused, or partitioned from the sequencers of some channels, and misses the messages
/// published meanwhile.
#[test]
#[ignore = "slow"]
fn subscriber_is_notified_of_missed_messages() {
    for_first("subscriber_is_notified_of_missed_messages", 1..=2, |world| async move {
        world.start_cluster(4).await;
        let faulty = world.clone();
        let faults = async move {
            for victim in [2, 3, 2] {
                faulty.machine(victim).pause();
                sleep(faulty.random_duration_ms(200, 4000)).await;
                faulty.machine(victim).resume();
                sleep(faulty.random_duration_ms(0, 2000)).await;
                faulty.partition(1, victim, true);
                sleep(faulty.random_duration_ms(200, 4000)).await;
                // The node that should report the gap crashes too.
                faulty.machine(1).crash();
                faulty.partition(1, victim, false);
                sleep(faulty.random_duration_ms(0, 2000)).await;
                assert!(faulty.machine(1).start().await);
            }
        };
        assert_delivery_during(&world, &[SAFE], faults).await;
    });
}

/// Several nodes publish on one channel concurrently.
#[test]
fn all_subscribers_see_the_same_order() {
    for_first("all_subscribers_see_the_same_order", 1..=2, |world| async move {
        world.start_cluster(4).await;
        let channel = Rc::new(Channel { name: CHANNELS[0], ..Channel::default() });
        let mut inboxes = Vec::new();
        for n in 0..4 {
            inboxes.push(subscribe(&world, n, &channel, false).await);
        }
        let publishing: Vec<_> = (0..4).map(|n| publish(&world, n, &channel)).collect();
        sleep(Duration::from_secs(5)).await;
        channel.stop.set(true);
        let mut count = 0;
        for one in publishing {
            count += one.await.unwrap() as usize;
        }
        sleep(Duration::from_millis(100)).await;
        let received = |inbox: &Inbox| {
            inbox.borrow().iter().flat_map(|segment| segment.received.clone()).collect::<Vec<_>>()
        };
        let first = received(&inboxes[0]);
        assert_eq!(first.len(), count);
        assert!(count > 100, "only {count}");
        inboxes.iter().for_each(|inbox| assert_eq!(received(inbox), first));
    });
}

/// Blocks a client on machine 0, runs `before_push`, and pushes through machine `pusher`. Returns how long after the push
/// the client is served.
async fn delay_of_pop(
    gateways: &RedisGateways,
    pusher: usize,
    before_push: impl Future,
    after_push: impl FnOnce(),
) -> Duration {
    let mut waiting = gateways.connect(0).await.unwrap();
    assert_eq!(
        waiting.pipeline_with_timeout(Duration::from_secs(1), &[split_args("BLPOP queue 0")]).await,
        None
    );
    before_push.await;
    let pushed = gateways.connect(pusher).await.unwrap().pipeline(&[split_args("RPUSH queue x")]).await;
    assert_eq!(pushed, Some(vec![RespReply::Integer(1)]));
    after_push();
    let begin = Instant::now();
    let popped = waiting.receive().await;
    assert!(matches!(popped, Some(RespReply::Array(Some(_)))), "{popped:?}");
    begin.elapsed()
}

#[test]
fn blocking_pop_is_served_at_once_through_a_gateway_that_has_just_started() {
    for_seeds(
        "blocking_pop_is_served_at_once_through_a_gateway_that_has_just_started",
        [1, 2, 3],
        |world| async move {
            let client = world.start_cluster(3).await;
            let gateways = RedisGateways::new(&world);
            let join = async {
                world.transfer_all_leaders(&client, 0).await;
                world.join(&world.token().await).await;
            };
            let restart = async {
                world.machine(2).crash();
                world.start_all().await;
                world.transfer_all_leaders(&client, 2).await;
            };
            let delays = [
                delay_of_pop(&gateways, 1, async {}, || {}).await,
                delay_of_pop(&gateways, 2, restart, || {}).await,
                delay_of_pop(&gateways, 3, join, || {}).await,
                delay_of_pop(&gateways, 1, sleep(5 * POLL_INTERVAL), || {}).await,
            ];
            assert!(delays.iter().all(|delay| *delay < Duration::from_millis(300)), "{delays:?}");
        },
    );
}

#[test]
fn blocking_pop_is_served_through_any_gateway_even_without_a_notification() {
    for_seeds(
        "blocking_pop_is_served_through_any_gateway_even_without_a_notification",
        [1],
        |world| async move {
            let client = world.start_cluster(3).await;
            world.transfer_all_leaders(&client, 1).await;
            let gateways = RedisGateways::new(&world);
            let isolate = |is_cut| [1, 2].into_iter().for_each(|other| world.partition(0, other, is_cut));
            let mut publisher = gateways.connect(1).await.unwrap();
            let cut = async {
                isolate(true);
                // After this, the pusher's node skips the silent one.
                publisher.pipeline(&[split_args("PUBLISH news x")]).await.unwrap();
            };
            let delay = delay_of_pop(&gateways, 1, cut, || isolate(false)).await;
            assert!((Duration::from_secs(1)..=POLL_INTERVAL).contains(&delay), "{delay:?}");
        },
    );
}

/// A node that has just started may have only part of the map.
#[test]
fn sequencer_that_does_not_know_all_members_declines() {
    use nodenomad_net::wire::{MessageRequest, Publish, message_request::Body};
    for_seeds("sequencer_that_does_not_know_all_members_declines", [1], |world| async move {
        world.start_single_node().await;
        let messages = world.machine(0).node().requests.messages.clone();
        for (members, declined) in [(vec![1], false), (vec![1, 2], true)] {
            let request = MessageRequest {
                body: Some(Body::Publish(Publish { members, ..Publish::default() })),
                further: Vec::new(),
            };
            assert_eq!(
                messages.handle_request(prost::Message::encode_to_vec(&request).into()).await.declined,
                declined
            );
        }
    });
}
