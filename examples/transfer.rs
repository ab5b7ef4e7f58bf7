//! Moves money between two keys in a transaction, and handles each outcome. It changes keys under
//! `/example/accounts/`.
//!
//! Run it with `nomad up --temporary -- cargo run --example transfer`.

use nodenomad::client::{Cause, Client, Error, TransactionOutcome};

const FROM: &[u8] = b"/example/accounts/ada";
const TO: &[u8] = b"/example/accounts/bob";

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let path = std::env::var("NODENOMAD_CONTEXT").map_err(|_| "set NODENOMAD_CONTEXT to a context file")?;
    let client = Client::open_file(path).await?;
    run(&client).await
}

pub async fn run(client: &Client) -> Result<(), Box<dyn std::error::Error>> {
    client.put(FROM, "100").await?;
    client.put(TO, "0").await?;

    // The second transfer exceeds the remaining balance.
    for amount in [70, 50] {
        match transfer(client, amount).await {
            Ok(true) => println!("transferred {amount}"),
            Ok(false) => println!("the balance is below {amount}; nothing was changed"),
            // The transfer may have committed, so repeating it could move the money twice.
            Err(Error::Unknown(Cause::Undecided { name, .. })) => {
                match client.transaction_outcome(&name).await? {
                    TransactionOutcome::Committed(_) => println!("transferred {amount}"),
                    TransactionOutcome::Aborted => println!("aborted; it is safe to try again"),
                    TransactionOutcome::Undecided => println!("transaction {name} is undecided; ask again"),
                    TransactionOutcome::Forgotten => println!("the outcome has expired; check the balances"),
                }
            }
            Err(error) if error.retryable() => println!("{error}; it is safe to try again"),
            Err(error) => return Err(error.into()),
        }
    }
    Ok(())
}

/// Returns whether the balance was sufficient. The closure runs again after a conflict.
async fn transfer(client: &Client, amount: i64) -> Result<bool, Error> {
    client
        .txn(|t| async move {
            if t.incr(FROM, -amount).await? < 0 {
                t.roll_back();
                return Ok(false);
            }
            t.incr(TO, amount).await?;
            Ok::<_, Error>(true)
        })
        .await
}
