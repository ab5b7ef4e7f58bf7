//! Holds and finishes rolling upgrades.

use nodenomad_client::Client;
use nodenomad_model::version::ClusterVersion;
use nodenomad_net::wire::admin_request::Body;
use nodenomad_net::wire::{UpgradeRequest, UpgradeRequestKind};
use nodenomad_view::upgrade::{self, UpgradeView};

use super::error::{Error, ErrorKind, after_change};
use super::outcome::Outcome;
use super::request::Request;

pub async fn status(client: &Client) -> Result<UpgradeView, Error> {
    upgrade::view(client).await.map_err(|error| Error::cluster("cannot read the cluster version", error))
}

/// Fails with the message `what` if the cluster is below the version that an operation needs.
pub(crate) async fn require(client: &Client, since: ClusterVersion, what: &str) -> Result<(), Error> {
    if client.has_version(since).await.map_err(|error| Error::cluster(what, error))? {
        return Ok(());
    }
    let cause = format!("this requires cluster version {since}");
    Err(Error::new(ErrorKind::NotReady, what).because(cause).hint("nomad upgrade"))
}

/// Keeps the cluster version until [`finish`].
pub async fn hold(client: &Client) -> Result<Outcome<UpgradeView>, Error> {
    const WHAT: &str = "cannot hold the upgrade";
    // Fails before the change if the caller cannot read the result.
    client.status().await.map_err(|error| Error::cluster(WHAT, error))?;
    send(client, UpgradeRequestKind::UpgradeHold, WHAT).await
}

/// Raises the cluster version now, and releases a hold.
pub async fn finish(client: &Client) -> Result<Outcome<UpgradeView>, Error> {
    const WHAT: &str = "cannot finish the upgrade";
    if let Some(cause) = upgrade::obstacle(client).await.map_err(|error| Error::cluster(WHAT, error))? {
        let hint = "install a newer release on those nodes, then retry";
        return Err(Error::new(ErrorKind::NotReady, WHAT).because(cause).hint(hint));
    }
    send(client, UpgradeRequestKind::UpgradeFinish, WHAT).await
}

async fn send(client: &Client, kind: UpgradeRequestKind, what: &str) -> Result<Outcome<UpgradeView>, Error> {
    let request = Request::new(Body::UpgradeOrder(UpgradeRequest { order: kind.into() }), what);
    let (_, outcome) = request.hint("nomad upgrade").send(client).await?;
    let unreadable = |error| Error::cluster("cannot read the result of the change", after_change(error));
    let view = upgrade::view(client).await.map_err(|error| unreadable(error).hint("nomad upgrade"))?;
    Ok(outcome.with(format!("the cluster version is {}", view.version), view))
}
