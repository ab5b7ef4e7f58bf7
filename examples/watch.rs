//! Watches a prefix, and prints the changes that the program itself makes under `/example/orders/`.
//!
//! Run it with `nomad up --temporary -- cargo run --example watch`.

use futures_util::StreamExt;
use nodenomad::client::{ChangeKind, Client};
use nodenomad::model::key::KeyRange;

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let path = std::env::var("NODENOMAD_CONTEXT").map_err(|_| "set NODENOMAD_CONTEXT to a context file")?;
    let client = Client::open_file(path).await?;
    run(&client).await
}

pub async fn run(client: &Client) -> Result<(), Box<dyn std::error::Error>> {
    // With `None`, the watch delivers every write that starts after this call returns.
    let mut watch = client.watch(KeyRange::with_prefix(b"/example/orders/")?, None).await?;

    client.put(b"/example/orders/7", "open").await?;
    client.delete(b"/example/orders/7").await?;
    let last_write = client.put(b"/example/orders/7", "paid").await?;

    while let Some(item) = watch.next().await {
        let set = match item {
            Ok(set) => set,
            // The next poll continues without a gap.
            Err(error) if error.retryable() => continue,
            Err(error) => return Err(error.into()),
        };
        for change in &set.changes {
            let key = change.key.name().escape_ascii();
            match &change.kind {
                ChangeKind::Put { value, .. } => println!("{key} = {}", value.escape_ascii()),
                ChangeKind::Deleted | ChangeKind::Expired => println!("{key} is gone"),
                ChangeKind::Collection => println!("the collection {key} changed"),
            }
        }
        if set.stamp >= last_write {
            break;
        }
    }
    println!("a later watch can resume after {}", watch.progress());
    Ok(())
}
