//! Messages that are published while nodes die, stand still or do not hear each other.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use nodenomad_redis::waiting::LOOK_EVERY;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use nodenomad_simulation::resp::{Doors, Told, words};
use nodenomad_simulation::{World, for_seeds};

const CHANNELS: [&str; 6] = ["art", "film", "news", "sport", "tech", "world"];
/// Where nothing goes wrong.
const SAFE: usize = 0;

/// What somebody has heard on one channel, anew each time that he was told something is missing.
type Ear = Rc<RefCell<Vec<Part>>>;

#[derive(Debug)]
struct Part {
    /// Messages that were begun before he listened: he need not hear them.
    begun: u64,
    heard: Vec<String>,
}

/// Of one channel: how many messages were begun, and whether there are to be no more.
#[derive(Default)]
struct Channel {
    name: &'static str,
    begun: Cell<u64>,
    stop: Cell<bool>,
}

/// Somebody on a machine who listens to a channel, or to what matches it, as long as its process lives.
async fn listen(world: &World, n: usize, channel: &Rc<Channel>, is_pattern: bool) -> Ear {
    let ear = Ear::default();
    let (told, channel) = (ear.clone(), channel.clone());
    world.machine(n).spawn(move |node| async move {
        loop {
            let mut listener = node.requests.messages.listener(Default::default());
            listener.listen(&Bytes::from_static(channel.name.as_bytes()), is_pattern).unwrap();
            told.borrow_mut().push(Part { begun: channel.begun.get(), heard: Vec::new() });
            while let Some(heard) = listener.next().await {
                let text = String::from_utf8(heard.message.to_vec()).unwrap();
                told.borrow_mut().last_mut().unwrap().heard.push(text);
            }
        }
    });
    world.until("he listens", Duration::from_secs(1), || async { !ear.borrow().is_empty() }).await;
    ear
}

/// Publishes numbers at a machine, one after the other. Returns how many.
fn publish(world: &Rc<World>, n: usize, channel: &Rc<Channel>) -> JoinHandle<u64> {
    let (world, channel) = (world.clone(), channel.clone());
    tokio::task::spawn_local(async move {
        for number in 1.. {
            channel.begun.set(channel.begun.get() + 1);
            let (name, message) =
                (Bytes::from_static(channel.name.as_bytes()), Bytes::from(format!("{n}:{number}")));
            let published = world
                .machine(n)
                .spawn(move |node| async move { node.requests.messages.publish(name, message).await });
            let published = timeout(Duration::from_secs(5), published).await;
            published.expect("nobody is waited for for long").unwrap();
            if channel.stop.get() {
                return number;
            }
            sleep(world.draw_ms(0, 30)).await;
        }
        unreachable!("numbers go on")
    })
}

/// Somebody to whom one machine has published so many messages has heard each once, or was told that some are missing.
fn check_whole(ear: &Ear, last: u64, whose: &str) {
    let number = |text: &String| text.split_once(':').unwrap().1.parse::<u64>().unwrap();
    let (ear, mut all) = (ear.borrow(), BTreeSet::new());
    for part in &*ear {
        let is_new = part.heard.iter().all(|text| all.insert(number(text)));
        assert!(is_new, "{whose} has heard one twice: {part:?}");
    }
    let part = ear.last().unwrap();
    let later = part.heard.iter().map(number).filter(|number| *number > part.begun);
    assert!(later.eq(part.begun + 1..=last), "{whose} was not told what is missing: {part:?}");
}

/// Lets `trouble` happen while numbers are published on all channels at the safe machine. All others must hear each of
/// them, and those of `undisturbed` without a gap.
async fn go_on_through<F: Future<Output = ()>>(world: &Rc<World>, undisturbed: &[usize], trouble: F) {
    let channels = CHANNELS.map(|name| Rc::new(Channel { name, ..Channel::default() }));
    let mut ears = Vec::new();
    for n in 0..world.count() {
        for channel in &channels {
            ears.push((n, channel.name, listen(world, n, channel, n % 2 == 1).await));
        }
    }
    let publishing = channels.each_ref().map(|channel| publish(world, SAFE, channel));
    sleep(world.draw_ms(500, 1000)).await;
    trouble.await;
    // Who has not answered is tried again within this time.
    sleep(Duration::from_secs(5)).await;
    channels.iter().for_each(|channel| channel.stop.set(true));
    for (channel, publishing) in channels.iter().zip(publishing) {
        let last = publishing.await.unwrap();
        sleep(Duration::from_millis(100)).await;
        for (n, _, ear) in ears.iter().filter(|(_, name, _)| *name == channel.name) {
            let whose = format!("on {}, who listens at {n}", channel.name);
            if undisturbed.contains(n) {
                assert_eq!(ear.borrow().len(), 1, "{whose} has no gap");
            }
            // Whoever listened at a process that died is gone with it.
            if world.machine(*n).starts() == 1 {
                check_whole(ear, last, &whose);
            }
        }
    }
}

/// The home of each channel dies several times, in the middle of whatever it does, and comes back.
#[test]
fn a_message_is_heard_though_its_home_dies() {
    for_seeds("a_message_is_heard_though_its_home_dies", 1..=2, |world| async move {
        world.whole(4).await;
        let dying = world.clone();
        let trouble = async move {
            for victim in [1, 2, 1, 2] {
                dying.machine(victim).die();
                sleep(dying.draw_ms(500, 3000)).await;
                assert!(dying.machine(victim).start().await);
                sleep(dying.draw_ms(500, 3000)).await;
            }
        };
        go_on_through(&world, &[SAFE, 3], trouble).await;
    });
}

/// A machine stands still, or does not hear the homes of some channels: what is published meanwhile passes it by.
#[test]
fn who_has_missed_a_message_is_told() {
    for_seeds("who_has_missed_a_message_is_told", 1..=2, |world| async move {
        world.whole(4).await;
        let troubled = world.clone();
        let trouble = async move {
            for victim in [2, 3, 2] {
                troubled.machine(victim).pause();
                sleep(troubled.draw_ms(200, 4000)).await;
                troubled.machine(victim).resume();
                sleep(troubled.draw_ms(0, 2000)).await;
                troubled.part(1, victim, true);
                sleep(troubled.draw_ms(200, 4000)).await;
                // Who owes them word of it dies as well.
                troubled.machine(1).die();
                troubled.part(1, victim, false);
                sleep(troubled.draw_ms(0, 2000)).await;
                assert!(troubled.machine(1).start().await);
            }
        };
        go_on_through(&world, &[SAFE], trouble).await;
    });
}

/// Many publish on one channel at the same time.
#[test]
fn all_hear_one_order() {
    for_seeds("all_hear_one_order", 1..=2, |world| async move {
        world.whole(4).await;
        let channel = Rc::new(Channel { name: CHANNELS[0], ..Channel::default() });
        let mut ears = Vec::new();
        for n in 0..4 {
            ears.push(listen(&world, n, &channel, false).await);
        }
        let publishing: Vec<_> = (0..4).map(|n| publish(&world, n, &channel)).collect();
        sleep(Duration::from_secs(5)).await;
        channel.stop.set(true);
        let mut count = 0;
        for one in publishing {
            count += one.await.unwrap() as usize;
        }
        sleep(Duration::from_millis(100)).await;
        let heard = |ear: &Ear| ear.borrow().iter().flat_map(|part| part.heard.clone()).collect::<Vec<_>>();
        let first = heard(&ears[0]);
        assert_eq!(first.len(), count);
        assert!(count > 100, "only {count}");
        ears.iter().for_each(|ear| assert_eq!(heard(ear), first));
    });
}

/// The first time the other door opens too late to hear that somebody waits, so no notice comes.
#[test]
fn who_waits_for_a_key_is_served_through_any_door_also_without_a_notice() {
    for_seeds(
        "who_waits_for_a_key_is_served_through_any_door_also_without_a_notice",
        [1],
        |world| async move {
            world.whole(3).await;
            let doors = Doors::new(&world);
            let mut waiting = doors.come(0).await.unwrap();
            let second = Duration::from_secs(1);
            for (after, within) in [(second, LOOK_EVERY), (Duration::ZERO, second), (LOOK_EVERY * 5, second)]
            {
                let push = async {
                    sleep(after).await;
                    doors.come(1).await.unwrap().ask(&[words("RPUSH queue x")]).await.unwrap()
                };
                let pop = [words("BLPOP queue 0")];
                let (popped, _) = tokio::join!(waiting.ask_within(after + within, &pop), push);
                assert!(
                    matches!(popped.as_deref(), Some([Told::Array(Some(_))])),
                    "after {after:?}: {popped:?}"
                );
            }
        },
    );
}

/// One that has just started has a part of the map at most.
#[test]
fn a_home_that_does_not_know_all_members_declines() {
    use nodenomad_net::wire::{MessageRequest, Publish, message_request::Body};
    for_seeds("a_home_that_does_not_know_all_members_declines", [1], |world| async move {
        world.alone().await;
        let messages = world.machine(0).node().requests.messages.clone();
        for (members, declined) in [(vec![1], false), (vec![1, 2], true)] {
            let asked =
                MessageRequest { body: Some(Body::Publish(Publish { members, ..Publish::default() })) };
            assert_eq!(
                messages.answer(prost::Message::encode_to_vec(&asked).into()).await.declined,
                declined
            );
        }
    });
}
