//! The cluster's certificate authority (CA): `nomad cert ca` prints its certificate, and
//! `nomad cert rotate-ca` rotates it without downtime.
//!
//! The cluster performs the rotation by itself. Interrupting the command only stops the progress display.

use std::time::Duration;

use serde::Serialize;

use crate::access;
use crate::cluster::global::Global;
use crate::cluster::session;
use crate::output::exit::Exit;
use crate::output::failure::{CommandResult, Failure};
use crate::output::format;
use crate::output::ui::Ui;
use nodenomad_client::Client;
use nodenomad_model::id::{NodeId, format_nodes};
use nodenomad_net::identity::{Identity, fingerprint, pem};
use nodenomad_net::wire::access_request::Body;
use nodenomad_net::wire::{AuthorityRequest, AuthorityRequestKind, AuthorityState};

/// How often the progress of a rotation is polled.
const POLL_INTERVAL: Duration = Duration::from_millis(300);
const EXPORT_AGAIN: &str = "export them again with nomad context export --sdk and nomad cert ca";

#[derive(Serialize)]
struct AuthorityView {
    /// `settled`, `announced`, `renewing` or `replaced`.
    stage: String,
    fingerprint: String,
    /// The time until which certificates from the old CA are valid. 0 if there is no old CA.
    past_until_ms: u64,
}

#[derive(Serialize)]
struct CaView {
    fingerprint: String,
    /// In PEM format.
    certificate: String,
    /// The fingerprint of the gateway CA. Absent, like the next field, if the cluster did not return a
    /// gateway CA.
    #[serde(skip_serializing_if = "Option::is_none")]
    gateway_fingerprint: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    gateway_certificate: Option<String>,
}

/// Prints the cluster CA, which the context names, and then the gateway CA.
pub async fn print(ui: &Ui, global: &Global) -> CommandResult {
    let target = global.target()?;
    let client = session::connect(global).await?;
    let newest = target.context.renewed_by(&client).await.unwrap_or(target.context);
    let Ok(Some(Identity { ca_der, .. })) = newest.identity() else {
        return Err(Failure::new(Exit::No, "this cluster has no certificates")
            .because("it was started with --insecure, so its nodes do not use TLS"));
    };
    let request = Body::Authority(AuthorityRequest { order: AuthorityRequestKind::AuthorityGateway.into() });
    let gateway = access::request(&client, request, String::new)
        .await
        .ok()
        .map(|it| it.ca_der)
        .filter(|der| !der.is_empty());
    if gateway.is_none() {
        ui.warn(
            "cannot get the gateway CA (needed by clients without Ed25519): the meta shard has no leader, \
             or its leader runs an older release",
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

pub async fn rotate(ui: &Ui, client: &Client, now: bool) -> CommandResult {
    let mut state = request(client, AuthorityRequestKind::AuthorityLook).await?;
    if now && state.stage == "replaced" {
        ui.warn(&format!(
            "SDK contexts and CA files from before the rotation will stop working; {EXPORT_AGAIN}"
        ));
        if !ui.confirm("Stop trusting all certificates signed by the old CA?")? {
            return Ok(Exit::No);
        }
        state = request(client, AuthorityRequestKind::AuthorityForget).await?;
    } else if state.stage == "settled" {
        if now {
            return Err(
                Failure::new(Exit::No, "there is no old CA to stop trusting").hint("nomad cert rotate-ca")
            );
        }
        if !ui.confirm("Replace the cluster's certificate authority?")? {
            return Ok(Exit::No);
        }
        state = request(client, AuthorityRequestKind::AuthorityReplace).await?;
    }
    let mut last_message = String::new();
    while matches!(state.stage.as_str(), "announced" | "renewing") {
        let message = describe(&state);
        if message != last_message {
            ui.note(&message);
            last_message = message;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
        state = request(client, AuthorityRequestKind::AuthorityLook).await?;
    }
    let message = describe(&state);
    let AuthorityState { stage, fingerprint, past_until_ms, .. } = state;
    let view = AuthorityView { stage, fingerprint, past_until_ms };
    ui.show(&view, || message, || view.stage.clone())?;
    Ok(Exit::Done)
}

async fn request(client: &Client, kind: AuthorityRequestKind) -> Result<AuthorityState, Failure> {
    let body = Body::Authority(AuthorityRequest { order: kind.into() });
    let answer =
        access::request(client, body, || "cannot replace the certificate authority".to_owned()).await;
    let answer = answer.map_err(|failure| failure.hint("nomad cert rotate-ca"))?;
    let old = || {
        Failure::new(Exit::Usage, "the cluster runs an older release that cannot rotate its CA")
            .hint("nomad upgrade")
    };
    answer.authority.map(|state| *state).ok_or_else(old)
}

fn describe(state: &AuthorityState) -> String {
    let waiting: Vec<NodeId> = state.waiting_for.iter().copied().map(NodeId).collect();
    let waiting = match waiting.is_empty() {
        true => String::new(),
        false => format!(": waiting for {}", format_nodes(&waiting)),
    };
    match state.stage.as_str() {
        "announced" => format!("distributing the new CA to the nodes{waiting}"),
        "renewing" => format!("nodes are renewing their certificates with the new CA{waiting}"),
        "replaced" => format!(
            "the new CA is active; certificates from the old CA are valid until {}, or until you run nomad \
             cert rotate-ca --now\nSDK contexts and CA files also work until then; {EXPORT_AGAIN}",
            format::datetime(state.past_until_ms)
        ),
        _ => "the cluster has one certificate authority".to_owned(),
    }
}
