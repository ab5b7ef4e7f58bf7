//! Publish/subscribe through the native protocol, together with Redis clients.

use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;
use nodenomad_client::Error;
use nodenomad_client::pubsub::{Channels, GapCause, Subscription, SubscriptionEvent};
use nodenomad_gateway::Host;
use nodenomad_model::metadata::system::SystemKey;
use nodenomad_simulation::resp::{RedisGateways, RespConnection, RespReply, split_args};
use nodenomad_simulation::{World, for_seeds};
use tokio::time::timeout;

use crate::query::restricted_client;

const LIMIT: Duration = Duration::from_secs(60);

/// Starts what every node runs, whether it has a Redis gateway or not.
async fn start_host(world: &World, n: usize) {
    let machine = world.machine(n);
    let address = machine.address.clone();
    let rng = world.rng.fork();
    machine.spawn(|node| async move { drop(Host::start(node.handle(address), None, rng)) }).await.unwrap();
}

async fn redis(connection: &mut RespConnection, command: &str) -> RespReply {
    connection.pipeline(&[split_args(command)]).await.expect("the gateway replies").remove(0)
}

/// Starts the Redis gateway of the first machine, and turns keyspace notifications on.
async fn redis_with_notifications(world: &Rc<World>) -> RespConnection {
    let mut connection = RedisGateways::new(world).connect(0).await.unwrap();
    let reply = redis(&mut connection, "CONFIG SET notify-keyspace-events KEA").await;
    assert_eq!(reply, RespReply::Status("OK".to_owned()));
    connection
}

async fn next(subscription: &mut Subscription) -> Result<SubscriptionEvent, Error> {
    timeout(LIMIT, subscription.next()).await.expect("an event arrives").expect("the stream is open")
}

/// The next message, as `CHANNEL MESSAGE`, followed by the pattern if it has one.
async fn next_text(subscription: &mut Subscription) -> String {
    match next(subscription).await {
        Ok(SubscriptionEvent::Message(it)) => {
            let parts = [Some(it.channel), Some(it.message), it.pattern].into_iter().flatten();
            parts.map(|part| part.escape_ascii().to_string()).collect::<Vec<_>>().join(" ")
        }
        other => panic!("expected a message: {other:?}"),
    }
}

#[test]
fn a_subscription_moves_and_reports_a_gap_when_its_node_dies() {
    for_seeds("a_subscription_moves_and_reports_a_gap_when_its_node_dies", [1], |world| async move {
        world.start_cluster(3).await;
        let mut commands = redis_with_notifications(&world).await;
        start_host(&world, 1).await;
        start_host(&world, 2).await;
        let (_, client) = world.client_of("app", &[2]).await;
        let names = Channels::new().channel(b"news").pattern(b"n*").channel(b"__keyevent@0__:expired");
        let mut news = client.subscribe(names).await.unwrap();

        assert_eq!(redis(&mut commands, "PUBLISH news from-redis").await, RespReply::Integer(2));
        assert_eq!(next_text(&mut news).await, "news from-redis");
        assert_eq!(next_text(&mut news).await, "news from-redis n*");
        redis(&mut commands, "SET session 1 PX 2000").await;
        assert_eq!(next_text(&mut news).await, "__keyevent@0__:expired session");

        world.machine(2).cut_power();
        let lost = client.publish(b"other", "lost").await;
        assert!(matches!(lost, Err(Error::Unknown(_))), "{lost:?}");
        assert_eq!(next(&mut news).await.unwrap(), SubscriptionEvent::Gap(GapCause::Interrupted));
        assert_eq!(client.publish(b"now", "again").await.unwrap(), 1);
        assert_eq!(next_text(&mut news).await, "now again n*");

        drop(news);
        let is_unsubscribed = || async { client.publish(b"news", "").await.unwrap() == 0 };
        world.until("the subscription has ended", LIMIT, is_unsubscribed).await;
    });
}

#[test]
fn a_slow_subscriber_learns_of_its_gap() {
    for_seeds("a_slow_subscriber_learns_of_its_gap", [1], |world| async move {
        let client = world.start_single_node().await;
        start_host(&world, 0).await;
        let mut slow = client.subscribe(Channels::new().channel(b"bulk")).await.unwrap();
        let mut published = 0_u8;
        while client.publish(b"bulk", vec![published; 1 << 20]).await.unwrap() == 1 {
            published += 1;
            assert!(published < 64, "the backlog is bounded");
        }
        client.put(b"key", "requests are not blocked").await.unwrap();

        let mut received = 0_u8;
        let gap = loop {
            match next(&mut slow).await.unwrap() {
                SubscriptionEvent::Message(it) => assert_eq!(it.message[0], received),
                gap => break gap,
            }
            received += 1;
        };
        assert_eq!(gap, SubscriptionEvent::Gap(GapCause::TooSlow), "after {received} of {published}");
        assert_eq!(client.publish(b"bulk", "small").await.unwrap(), 1);
        assert_eq!(next_text(&mut slow).await, "bulk small");

        let oversized = Bytes::from(vec![0; nodenomad_gateway::MESSAGE_MAX_BYTES + 1]);
        for refused in [
            client.publish(b"", "no channel").await.map(drop),
            client.publish(b"bulk", oversized).await.map(drop),
            client.subscribe(Channels::new()).await.map(drop),
            client.subscribe(Channels::new().channel(&vec![b'x'; 300_000])).await.map(drop),
        ] {
            assert!(matches!(refused, Err(Error::Invalid(_))), "{refused:?}");
        }
    });
}

#[test]
fn a_user_is_restricted_to_its_channels_and_keys() {
    for_seeds("a_user_is_restricted_to_its_channels_and_keys", [1], |world| async move {
        world.start_single_node().await;
        let mut commands = redis_with_notifications(&world).await;
        // The Redis connection has no user, so it writes before permissions are enforced. The keys expire afterwards.
        redis(&mut commands, "SET secret 1 PX 20000").await;
        redis(&mut commands, "SET shop/cart 1 PX 21000").await;
        let rules = [("read", "shop/"), ("write", "shop/orders"), ("read", "__keyevent")];
        let ann = restricted_client(&world, "ann", &rules).await;
        for refused in [
            ann.publish(b"shop/prices", "1").await.map(drop),
            ann.subscribe(Channels::new().channel(b"shop/orders").channel(b"secret")).await.map(drop),
            ann.subscribe(Channels::new().pattern(b"sho*")).await.map(drop),
            ann.subscribe(Channels::new().channel(b"_/\0relay")).await.map(drop),
        ] {
            assert!(matches!(refused, Err(Error::Forbidden(_))), "{refused:?}");
        }

        let names = Channels::new().pattern(b"shop/*").channel(b"__keyevent@0__:expired");
        let mut shop = ann.subscribe(names).await.unwrap();
        assert_eq!(ann.publish(b"shop/orders", "paid").await.unwrap(), 1);
        assert_eq!(next_text(&mut shop).await, "shop/orders paid shop/*");
        assert_eq!(next_text(&mut shop).await, "__keyevent@0__:expired shop/cart");

        world.machine(0).node().requests.metadata.remove(&SystemKey::User("ann".into())).await.unwrap();
        let revoked = next(&mut shop).await;
        assert!(matches!(revoked, Err(Error::Forbidden(_))), "{revoked:?}");
        assert!(shop.next().await.is_none(), "the stream has ended");
    });
}
