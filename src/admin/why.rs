//! Asks the meta leader to explain the state of a shard, node or migration.
//!
//! The leader explains its decisions, to which a crash, a broken link and a wrong address are the same. The causes come
//! from the list of findings, so they are those that `status` shows. Without a quorum, only the findings are known.

use nodenomad_client::{self as client, Client};
use nodenomad_model::data::key::Key;
use nodenomad_model::id::{MigrationId, NodeId, ShardId};
use nodenomad_model::reports::why::NO_CHANGE;
use nodenomad_net::wire::WhyGet;
use nodenomad_net::wire::admin_request::Body;
pub use nodenomad_net::wire::why_get::What as Subject;
use nodenomad_view::findings;
use nodenomad_view::observation::{self, LeaderWait};
use nodenomad_view::view_model::ViewModel;

use super::error::{Error, ErrorKind};
use super::findings::Inspector;
use super::request::Request;

/// Returns at least one sentence.
pub async fn explain(client: &Client, subject: Subject) -> Result<Vec<String>, Error> {
    explain_with_keys(client, subject, |_| true).await
}

/// Like [`explain`], but names only keys for which `is_readable` holds.
pub async fn explain_with_keys(
    client: &Client,
    subject: Subject,
    is_readable: impl Fn(&Key) -> bool + Send + Sync,
) -> Result<Vec<String>, Error> {
    let (name, list) = match subject {
        Subject::Shard(id) => (ShardId(id).to_string(), "nomad shard ls"),
        Subject::Node(id) => (NodeId(id).to_string(), "nomad node ls"),
        Subject::Migration(id) => (MigrationId(id).to_string(), "nomad migrate ls"),
    };
    let what = format!("cannot explain {name}");
    let mut found = Vec::new();
    match Box::pin(observation::model(client, LeaderWait::Brief)).await {
        Err(error @ (client::Error::Unreachable(_) | client::Error::TimedOut(_))) => {
            return Err(Error::cluster(what, error));
        }
        // The explanation is useful without the findings, and its own error names a missing permission.
        Err(_) => {}
        Ok(mut model) => {
            Inspector::default().inspect(client, &mut model, is_readable).await;
            let about = findings_about(&model, subject);
            if let Some(unknown) = model.unknown() {
                let source = format!("Only the members' own reports describe {name}: {unknown}.");
                let about = about.ok_or_else(|| Error::missing(name, list))?;
                return Ok([vec![source], about].concat());
            }
            found = about.unwrap_or_default();
        }
    }
    let request = Request::new(Body::WhyGet(WhyGet { what: Some(subject) }), what);
    let (reply, _) = request.list(list).send(client).await?;
    let none = || {
        Error::new(ErrorKind::Unknown, format!("the cluster returned no explanation for {name}")).hint(list)
    };
    let mut sentences = Some(reply.sentences).filter(|sentences| !sentences.is_empty()).ok_or_else(none)?;
    let details =
        sentences.split_off(1).into_iter().filter(|it| found.is_empty() || it != NO_CHANGE).collect();
    Ok([sentences, found, details].concat())
}

/// The findings about a node, or about a shard and the nodes of its replicas. `None` if the model lacks the subject.
pub fn findings_about(model: &ViewModel, subject: Subject) -> Option<Vec<String>> {
    let (nodes, shard) = match subject {
        Subject::Node(id) => (vec![NodeId(model.node(id)?.view.id)], None),
        Subject::Shard(id) => {
            (model.shard(id)?.view.replicas.iter().map(|it| NodeId(it.node)).collect(), Some(ShardId(id)))
        }
        Subject::Migration(_) => (Vec::new(), None),
    };
    Some(findings::sentences(model, &nodes, shard))
}
