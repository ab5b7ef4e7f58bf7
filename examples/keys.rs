//! Connects to a cluster, writes and reads keys, and scans a range. It changes keys under `/example/keys/`.
//!
//! Run it with `nomad up --temporary -- cargo run --example keys`.

use std::time::Duration;

use futures_util::TryStreamExt;
use nodenomad::client::{Cas, Client, Expected, PutOptions, RangeQuery};
use nodenomad::model::key::KeyRange;

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let path = std::env::var("NODENOMAD_CONTEXT").map_err(|_| "set NODENOMAD_CONTEXT to a context file")?;
    let client = Client::open_file(path).await?;
    run(&client).await
}

pub async fn run(client: &Client) -> Result<(), Box<dyn std::error::Error>> {
    let written_at = client.put(b"/example/keys/greeting", "hello").await?;
    if let Some(found) = client.get(b"/example/keys/greeting").await? {
        println!("read {}, written at {}", found.value.escape_ascii(), found.stamp);
    }

    // A failed condition is a result, not an error.
    match client.cas(b"/example/keys/greeting", Expected::Stamp(written_at), "good day").await? {
        Cas::Done { stamp } => println!("replaced at {stamp}"),
        Cas::Failed { found } => println!("another client changed the key: {found:?}"),
    }

    let options = PutOptions { ttl: Some(Duration::from_secs(30 * 60)), ..PutOptions::default() };
    client.put_with(b"/example/keys/session", "ada", &options).await?;
    client.incr(b"/example/keys/visits", 1).await?;

    let mut rows = client.range(RangeQuery::new(KeyRange::with_prefix(b"/example/keys/")?));
    while let Some(row) = rows.try_next().await? {
        println!("{} = {}", row.key.escape_ascii(), row.value.escape_ascii());
    }
    Ok(())
}
