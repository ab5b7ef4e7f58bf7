//! The cluster's certificate authority: `nomad cert ca` prints its certificate, `nomad cert rotate-ca` has another one
//! take its place while everybody goes on.
//!
//! The cluster does that by itself; whoever stops the command stops only watching.

use std::time::Duration;

use serde::Serialize;

use crate::exit::Exit;
use crate::fail::{Answer, Failure};
use crate::global::Global;
use crate::ui::Ui;
use crate::{access, session, spell};
use nodenomad_client::Client;
use nodenomad_model::id::{NodeId, listed};
use nodenomad_net::identity::{Identity, fingerprint, pem};
use nodenomad_net::wire::access_request::Body;
use nodenomad_net::wire::{AuthorityOrder, AuthorityOrderKind, AuthorityState};

/// How often it is asked how far it is.
const LOOK_EVERY: Duration = Duration::from_millis(300);

#[derive(Serialize)]
struct AuthorityView {
    /// `settled`, `announced`, `renewing`, `replaced`.
    stage: String,
    fingerprint: String,
    /// Until then certificates of the one before are good; 0: there is none.
    past_until_ms: u64,
}

#[derive(Serialize)]
struct CaView {
    fingerprint: String,
    /// PEM.
    certificate: String,
    /// The same of the gateway CA. Absent if the cluster did not return one.
    #[serde(skip_serializing_if = "Option::is_none")]
    gateway_fingerprint: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    gateway_certificate: Option<String>,
}

/// Prints the cluster CA, which the context names, and then the gateway CA.
pub async fn print(ui: &Ui, global: &Global) -> Answer {
    let target = global.target()?;
    let client = session::connect(global).await?;
    let newest = target.context.renewed_by(&client).await.unwrap_or(target.context);
    let Ok(Some(Identity { ca_der, .. })) = newest.identity() else {
        return Err(Failure::new(Exit::No, "this cluster has no certificates")
            .because("it was started --insecure, so its nodes speak no TLS"));
    };
    let request = Body::Authority(AuthorityOrder { order: AuthorityOrderKind::AuthorityGateway.into() });
    let gateway = access::ask(&client, request, String::new)
        .await
        .ok()
        .map(|it| it.ca_der)
        .filter(|der| !der.is_empty());
    if gateway.is_none() {
        ui.warn(
            "the gateway CA is missing, which clients without Ed25519 need: the meta shard has no leader, or its \
             leader runs an older release",
        );
    }
    let view = CaView {
        fingerprint: fingerprint(&ca_der),
        certificate: pem::encode("CERTIFICATE", &ca_der),
        gateway_fingerprint: gateway.as_deref().map(fingerprint),
        gateway_certificate: gateway.map(|der| pem::encode("CERTIFICATE", &der)),
    };
    let bundle = || view.certificate.clone() + view.gateway_certificate.as_deref().unwrap_or_default();
    ui.show(&view, bundle, bundle)?;
    Ok(Exit::Done)
}

pub async fn rotate(ui: &Ui, client: &Client, now: bool) -> Answer {
    let mut state = order(client, AuthorityOrderKind::AuthorityLook).await?;
    if now && state.stage == "replaced" {
        if !ui.confirm("Believe no certificate any more that the authority before has signed?")? {
            return Ok(Exit::No);
        }
        state = order(client, AuthorityOrderKind::AuthorityForget).await?;
    } else if state.stage == "settled" {
        if now {
            return Err(Failure::new(Exit::No, "there is no authority before that could be forgotten")
                .cure("nomad cert rotate-ca"));
        }
        if !ui.confirm("Have another certificate authority take the place of the one there is?")? {
            return Ok(Exit::No);
        }
        state = order(client, AuthorityOrderKind::AuthorityReplace).await?;
    }
    let mut told = String::new();
    while matches!(state.stage.as_str(), "announced" | "renewing") {
        let words = in_words(&state);
        if words != told {
            ui.note(&words);
            told = words;
        }
        tokio::time::sleep(LOOK_EVERY).await;
        state = order(client, AuthorityOrderKind::AuthorityLook).await?;
    }
    let words = in_words(&state);
    let AuthorityState { stage, fingerprint, past_until_ms, .. } = state;
    let view = AuthorityView { stage, fingerprint, past_until_ms };
    ui.show(&view, || words, || view.stage.clone())?;
    Ok(Exit::Done)
}

async fn order(client: &Client, order: AuthorityOrderKind) -> Result<AuthorityState, Failure> {
    let body = Body::Authority(AuthorityOrder { order: order.into() });
    let answer = access::ask(client, body, || "cannot replace the certificate authority".to_owned()).await;
    let answer = answer.map_err(|failure| failure.cure("nomad cert rotate-ca"))?;
    let old = || Failure::new(Exit::Usage, "the program there knows nothing of it").cure("nomad upgrade");
    answer.authority.map(|state| *state).ok_or_else(old)
}

fn in_words(state: &AuthorityState) -> String {
    let waiting: Vec<NodeId> = state.waiting_for.iter().copied().map(NodeId).collect();
    let waiting = match waiting.is_empty() {
        true => String::new(),
        false => format!(": waiting for {}", listed(&waiting)),
    };
    match state.stage.as_str() {
        "announced" => format!("nodes begin to believe the new authority{waiting}"),
        "renewing" => format!("nodes renew their certificates under it{waiting}"),
        "replaced" => format!(
            "the new authority signs; certificates of the one before are good until {}, or until nomad cert rotate-ca --now",
            spell::moment(state.past_until_ms)
        ),
        _ => "there is one certificate authority".to_owned(),
    }
}
