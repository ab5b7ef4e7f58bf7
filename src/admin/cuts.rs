//! Lists the unresolved history cuts, and accepts their losses ([`nodenomad_model::jobs::history_cut`]).

use nodenomad_client::Client;
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::KeyRange;
use nodenomad_model::jobs::history_cut::HistoryCut;
use nodenomad_model::shard::txn::span_of;
use nodenomad_net::wire::{RecoverAction, RecoverRequest};
use nodenomad_view::cluster::problems::history_cuts::describe;
use serde::Serialize;

use super::error::Error;
use super::recovery::{Bounds, bounds};

/// A [`HistoryCut`], prepared for output.
#[derive(Debug, Serialize)]
pub struct Cut {
    pub id: u64,
    pub cause: String,
    pub description: String,
    pub at_ms: u64,
    pub intact_until_ms: Option<u64>,
    pub ranges: Vec<Bounds>,
    #[serde(skip)]
    pub keys: Vec<KeyRange>,
    pub jobs: Vec<u64>,
    pub is_rebuilt: bool,
    pub findings: Vec<String>,
    pub commands: Vec<String>,
}

/// Returns the unresolved cuts, in the order in which to resolve them.
pub async fn list(client: &Client) -> Result<Vec<Cut>, Error> {
    let cuts = send(client, RecoverAction::ListCuts, 0).await;
    Ok(cuts
        .map_err(|error| Error::cluster("cannot list the history cuts", error))?
        .into_iter()
        .map(view)
        .collect())
}

/// Accepts the loss of a cut. The cut stays listed until its indexes and views are rebuilt.
pub async fn accept(client: &Client, id: u64) -> Result<(), Error> {
    let accepted = send(client, RecoverAction::AcceptCut, id).await;
    accepted.map(drop).map_err(|error| match error {
        nodenomad_client::Error::NotFound(_) => {
            Error::missing(format!("history cut {id}"), "nomad recover status")
        }
        error => Error::cluster(format!("cannot accept history cut {id}"), error),
    })
}

async fn send(
    client: &Client,
    action: RecoverAction,
    cut: u64,
) -> Result<Vec<HistoryCut>, nodenomad_client::Error> {
    let request = RecoverRequest { action: action.into(), cut, ..RecoverRequest::default() };
    Ok(client.recover_shards(request).await?.cuts)
}

fn view(cut: HistoryCut) -> Cut {
    Cut {
        id: cut.id,
        cause: cut.cause().as_str_name().trim_start_matches("CUT_CAUSE_").to_lowercase(),
        description: describe(&cut),
        at_ms: Timestamp(cut.at).ms(),
        intact_until_ms: (cut.intact_until > 0).then(|| Timestamp(cut.intact_until).ms()),
        ranges: cut.keys().iter().map(|keys| bounds(&span_of(keys))).collect(),
        keys: cut.keys(),
        is_rebuilt: cut.rebuild.is_none(),
        jobs: cut.jobs,
        findings: cut.findings,
        commands: cut.commands,
    }
}
