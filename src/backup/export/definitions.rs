//! Reads the definitions that exports and imports need beside the catalog.

use nodenomad_client::{Client, Error};
use nodenomad_net::wire::outbox_request;

/// Returns the current source of a merge function. Needs the permission `monitor`.
pub async fn merge_function(client: &Client, name: &str) -> Result<Option<String>, Error> {
    let reply = client.outbox(None, outbox_request::Body::FunctionGet(name.to_owned())).await?;
    Ok(reply.function.map(|function| function.source))
}
