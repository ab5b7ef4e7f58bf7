//! Asks the meta leader to explain the state of a shard, node or migration.
//!
//! The leader explains its decisions, to which a crash, a broken link and a wrong address are the same. The causes come
//! from the health rule, so they are those that `status` shows.

use nodenomad_client::Client;
use nodenomad_model::id::{MigrationId, NodeId, ShardId};
use nodenomad_net::wire::WhyGet;
use nodenomad_net::wire::admin_request::Body;
pub use nodenomad_net::wire::why_get::What as Subject;
use nodenomad_view::observation;
use nodenomad_view::view_model::HealthMessage;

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
    let mut sentences = Some(reply.sentences).filter(|sentences| !sentences.is_empty()).ok_or_else(none)?;
    // The explanation is useful without the causes, so an error only hides them.
    sentences.extend(Box::pin(faults(client, subject)).await.unwrap_or_default());
    Ok(sentences)
}

/// Describes what is wrong with a node, or with the nodes of a shard's replicas.
async fn faults(client: &Client, subject: Subject) -> Option<Vec<String>> {
    let nodes: Vec<NodeId> = match subject {
        Subject::Node(id) => vec![NodeId(id)],
        Subject::Shard(id) => {
            client.map().shard(ShardId(id))?.replicas.iter().map(|replica| replica.node).collect()
        }
        Subject::Migration(_) => return None,
    };
    let model = observation::from_leader(client).await.ok()?;
    // The hint of a repair in progress is this command.
    let sentence = |fault: &HealthMessage| match fault.is_being_repaired() {
        true => format!("Problem: {}.", fault.text),
        false => format!("Problem: {}. Try: {}.", fault.text, fault.hint),
    };
    Some(model.faults_of(&nodes).into_iter().map(sentence).collect())
}
