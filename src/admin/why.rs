//! Asks the meta leader to explain the state of a shard, node or migration.

use nodenomad_client::Client;
use nodenomad_model::id::{MigrationId, NodeId, ShardId};
use nodenomad_net::wire::WhyGet;
use nodenomad_net::wire::admin_request::Body;
pub use nodenomad_net::wire::why_get::What as Subject;

use super::error::{Error, ErrorKind};
use super::request::Request;

/// Returns at least one sentence.
pub async fn explain(client: &Client, subject: Subject) -> Result<Vec<String>, Error> {
    let (name, list) = match subject {
        Subject::Shard(id) => (ShardId(id).to_string(), "nomad shard ls"),
        Subject::Node(id) => (NodeId(id).to_string(), "nomad node ls"),
        Subject::Migration(id) => (MigrationId(id).to_string(), "nomad migrate ls"),
    };
    let request =
        Request::new(Body::WhyGet(WhyGet { what: Some(subject) }), format!("cannot explain {name}"));
    let (reply, _) = request.list(list).send(client).await?;
    let none = || {
        Error::new(ErrorKind::Unknown, format!("the cluster returned no explanation for {name}")).hint(list)
    };
    Some(reply.sentences).filter(|sentences| !sentences.is_empty()).ok_or_else(none)
}
