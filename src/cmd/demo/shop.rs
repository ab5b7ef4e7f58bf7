//! The sample data of a small shop, and a light load that goes mostly to the shard with its orders and photos.

use std::convert::Infallible;
use std::time::Duration;

use bytes::Bytes;
use serde_json::json;
use tokio::time::MissedTickBehavior;

use nodenomad_client::{BatchOperation, Client, Error};
use nodenomad_net::rng::Rng;

/// The keys at which the shop is split into shards.
pub const SPLIT_AT: [&str; 3] = ["/orders/", "/products/", "/sessions/"];
const USERS: [&str; 8] = ["ann", "bob", "chen", "dara", "emil", "fay", "gus", "hana"];
const CITIES: [&str; 3] = ["Oslo", "Lima", "Tokyo"];
/// The name and the price of each product.
const PRODUCTS: [(&str, u64); 5] =
    [("boots", 120), ("kettle", 35), ("lamp", 24), ("stove", 60), ("tent", 240)];
const ORDERS: u64 = 500;
/// The load rewrites only the first orders, so that their changes are easy to find.
const CHANGING_ORDERS: u64 = 10;
/// The photos are 8 MiB of incompressible data, so that the migration of their shard can be watched.
const PHOTOS: u64 = 2048;
const PHOTO_BYTES: usize = 4096;
const SESSION_TTL: Duration = Duration::from_secs(30 * 60);
/// Small batches let the progress of a migration advance smoothly when it copies the log.
const BATCH_KEYS: usize = 32;
const REQUEST_INTERVAL: Duration = Duration::from_millis(10);

/// Writes the sample data, which is the same in every run.
pub async fn load(client: &Client) -> Result<(), Error> {
    let rng = Rng::from_seed(1);
    let put =
        |key: String, value: Vec<u8>| BatchOperation::Put { key: key.into(), value: value.into(), ttl: None };
    let mut rows = vec![put("/config/banner".to_owned(), "Welcome".into())];
    for (name, city) in USERS.into_iter().zip(CITIES.into_iter().cycle()) {
        rows.push(put(format!("/users/{name}"), json!({ "name": name, "city": city }).to_string().into()));
        let key = format!("/sessions/{name}").into();
        rows.push(BatchOperation::Put { key, value: "active".into(), ttl: Some(SESSION_TTL) });
    }
    for (name, price) in PRODUCTS {
        rows.push(put(
            format!("/products/{name}"),
            json!({ "name": name, "price": price }).to_string().into(),
        ));
    }
    rows.extend((0..ORDERS).map(|number| put(order_key(number), order(&rng).into())));
    rows.extend((0..PHOTOS).map(|number| put(photo_key(number), photo(number))));
    for batch in rows.chunks(BATCH_KEYS) {
        client.batch(batch.to_vec()).await?;
    }
    let cart = [("lamp", "2"), ("tent", "1")].map(|(name, count)| (Bytes::from(name), Bytes::from(count)));
    _ = client.hash_map(b"/carts/ann").put_all(cart.to_vec()).await?;
    _ = client.set(b"/tags/sale").add_all(vec!["kettle".into(), "lamp".into()]).await?;
    _ = client.list(b"/queues/emails").push_all(vec!["welcome hana".into(), "receipt bob".into()]).await?;
    Ok(())
}

/// Sends one request at a time, until the future is dropped.
pub async fn send_requests(client: &Client) -> Infallible {
    let rng = Rng::from_seed(2);
    let mut ticks = tokio::time::interval(REQUEST_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    loop {
        ticks.tick().await;
        // Requests fail while the user has killed too many nodes, and the monitor reports that.
        let _ = send_request(client, &rng).await;
    }
}

async fn send_request(client: &Client, rng: &Rng) -> Result<(), Error> {
    let number = rng.number();
    let key = match rng.number() % 100 {
        0..2 => return client.incr(b"/visits", 1).await.map(drop),
        2..8 => {
            return client.put(order_key(number % CHANGING_ORDERS).as_bytes(), order(rng)).await.map(drop);
        }
        8..10 => "/config/banner".to_owned(),
        10..14 => format!("/users/{}", pick(rng, &USERS)),
        14..20 => format!("/products/{}", pick(rng, &PRODUCTS).0),
        20..35 => order_key(number % ORDERS),
        _ => photo_key(number % PHOTOS),
    };
    client.get(key.as_bytes()).await.map(drop)
}

fn order_key(number: u64) -> String {
    format!("/orders/{number:04}")
}

fn order(rng: &Rng) -> String {
    let user = pick(rng, &USERS);
    let (product, price) = pick(rng, &PRODUCTS);
    let quantity = 1 + rng.number() % 3;
    let status = pick(rng, &["new", "paid", "shipped"]);
    json!({ "user": user, "product": product, "quantity": quantity, "total": quantity * price, "status": status })
        .to_string()
}

fn photo_key(number: u64) -> String {
    format!("/photos/{number:04}")
}

fn photo(number: u64) -> Vec<u8> {
    let mut bytes = vec![0; PHOTO_BYTES];
    blake3::Hasher::new().update(&number.to_le_bytes()).finalize_xof().fill(&mut bytes);
    bytes
}

fn pick<T: Copy>(rng: &Rng, items: &[T]) -> T {
    items[rng.number() as usize % items.len()]
}
