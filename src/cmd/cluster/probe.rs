//! Explains a failed request to the meta shard by querying each member directly.

use crate::output::failure::Failure;
use nodenomad_client::Client;
pub use nodenomad_view::probe::{RECOVER_HINT, lost_quorum, members};

/// Adds a lost quorum, if there is one, to the failure of a request to the meta shard.
pub async fn explain(client: &Client, failure: Failure) -> Failure {
    match lost_quorum(client, &members(client).await.missing) {
        Some(cause) => failure.because(cause).hint(RECOVER_HINT),
        None => failure,
    }
}
