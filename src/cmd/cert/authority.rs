//! The cluster's certificate authority (CA): `nomad cert ca` prints its certificate, and
//! `nomad cert rotate-ca` rotates it without downtime.
//!
//! The cluster performs the rotation by itself. Interrupting the command only stops the progress display.

use std::time::Duration;

use serde::Serialize;

use crate::cluster::global::Global;
use crate::cluster::session;
use crate::output::exit::Exit;
use crate::output::failure::{CommandResult, Failure};
use crate::output::ui::Ui;
use nodenomad_admin::certs::{self, FORGET_WARNING};
use nodenomad_client::Client;
use nodenomad_net::identity::{Identity, fingerprint, pem};
use nodenomad_net::wire::AuthorityState;

/// How often the progress of a rotation is polled.
const POLL_INTERVAL: Duration = Duration::from_millis(300);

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
    gateway_fingerprint: String,
    gateway_certificate: String,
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
    let gateway = certs::gateway_authority(&client).await?;
    let view = CaView {
        fingerprint: fingerprint(&ca_der),
        certificate: pem::encode("CERTIFICATE", &ca_der),
        gateway_fingerprint: fingerprint(&gateway),
        gateway_certificate: pem::encode("CERTIFICATE", &gateway),
    };
    let bundle = || view.certificate.clone() + &view.gateway_certificate;
    ui.show(&view, bundle, bundle)?;
    Ok(Exit::Done)
}

pub async fn rotate(ui: &Ui, client: &Client, now: bool) -> CommandResult {
    let mut state = certs::authority(client).await?;
    if now && state.result.stage == "replaced" {
        ui.warn(FORGET_WARNING);
        if !ui.confirm("Stop trusting all certificates signed by the old CA?")? {
            return Ok(Exit::No);
        }
        state = certs::forget_authority(client).await?.except(&[FORGET_WARNING.to_owned()]);
    } else if state.result.stage == "settled" {
        if now {
            return Err(
                Failure::new(Exit::No, "there is no old CA to stop trusting").hint("nomad cert rotate-ca")
            );
        }
        if !ui.confirm("Replace the cluster's certificate authority?")? {
            return Ok(Exit::No);
        }
        state = certs::replace_authority(client).await?;
    }
    ui.warn_all(&state.warnings);
    let mut last_message = String::new();
    while matches!(state.result.stage.as_str(), "announced" | "renewing") {
        if state.summary != last_message {
            ui.note(&state.summary);
            last_message = state.summary;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
        state = certs::authority(client).await?;
    }
    let AuthorityState { stage, fingerprint, past_until_ms, .. } = state.result;
    let view = AuthorityView { stage, fingerprint, past_until_ms };
    ui.show(&view, || state.summary, || view.stage.clone())?;
    Ok(Exit::Done)
}
