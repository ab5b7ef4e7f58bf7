//! `nomad user token` and `nomad user password`: by what a user signs in.

use std::time::Duration;

use serde::Serialize;

use crate::exit::Exit;
use crate::fail::{Answer, Failure};
use crate::global::Global;
use crate::secret::Said;
use crate::{access, session, spell, table};
use nodenomad_net::identity::password::{KeptPassword, PASSWORD_MAX_BYTES};
use nodenomad_net::identity::{Secrets, fingerprint};
use nodenomad_net::wire::access_request::Body;
use nodenomad_net::wire::{AccessReply, PasswordSet, Secret, UserTokenNew};

/// Shortest password, in characters.
const PASSWORD_MIN_CHARS: usize = 8;

#[derive(Serialize)]
struct TokenView {
    user: String,
    id: String,
    token: String,
    expires_at_ms: u64,
    login: String,
}

#[derive(Serialize)]
struct PasswordView {
    user: String,
    id: String,
    login: String,
}

pub async fn token(global: &Global, name: String, ttl: Duration) -> Answer {
    let (ui, client) = (global.ui(), session::connect(global).await?);
    let body = Body::UserTokenNew(UserTokenNew { user: name.clone(), ttl_ms: ttl.as_millis() as u64 });
    let made = access::ask(&client, body, || format!("cannot make a token for {name}")).await;
    let made = made.map_err(|failure| failure.cure_or("nomad user ls", "nomad user ls"))?;
    let known = made.credentials.first().cloned().unwrap_or_default();
    let view = TokenView {
        login: format!("nomad login {} --token -", whom(&session::members(&client), &made)),
        user: name,
        id: known.id,
        token: made.token.map(|token| token.text).unwrap_or_default(),
        expires_at_ms: known.expires_at_ms,
    };
    let page = || {
        table::pairs(&[
            ("token", view.token.clone()),
            ("good until", spell::moment(view.expires_at_ms)),
            ("sign in with", view.login.clone()),
        ])
    };
    ui.show(&view, page, || view.token.clone())?;
    ui.note("the token is said this once; nomad cert revoke ends it");
    Ok(Exit::Done)
}

pub async fn password(global: &Global, name: String) -> Answer {
    let (ui, client) = (global.ui(), session::connect(global).await?);
    let needs_current = super::own_password::needs_current(global, &client, &name).await?;
    let mut said = Said::listen();
    let current = match needs_current {
        true => Some(Secret { text: said.line(&format!("current password of {name}")).await? }),
        false => None,
    };
    let password = said.normalized_line(&format!("new password of {name}")).await?;
    if password.chars().count() < PASSWORD_MIN_CHARS || password.len() > PASSWORD_MAX_BYTES {
        return Err(Failure::usage(format!(
            "a password has {PASSWORD_MIN_CHARS} characters at least, and {PASSWORD_MAX_BYTES} bytes at most"
        ))
        .cure("the same with another one"));
    }
    if said.is_typed() && said.normalized_line("the same again").await? != password {
        return Err(Failure::usage("the two are not the same").cure("the same again"));
    }
    drop(said);
    // Nobody else ever sees it.
    let kept = KeptPassword::of(password.as_bytes(), &Secrets::System).to_text();
    let body = Body::PasswordSet(PasswordSet { user: name.clone(), password: kept, current });
    let set = access::ask(&client, body, || format!("cannot set the password of {name}")).await;
    let hint =
        if needs_current { "the same again, or ask an administrator to set it" } else { "nomad user ls" };
    let set = set.map_err(|failure| failure.cure(hint))?;
    let view = PasswordView {
        login: format!("nomad login {} --user {name}", whom(&session::members(&client), &set)),
        id: set.credentials.first().map(|known| known.id.clone()).unwrap_or_default(),
        user: name,
    };
    let page = || table::pairs(&[("user", view.user.clone()), ("sign in with", view.login.clone())]);
    ui.show(&view, page, || view.login.clone())?;
    Ok(Exit::Done)
}

/// Where to sign in, and who must be there.
fn whom(members: &[String], told: &AccessReply) -> String {
    format!("{} --ca {}", members.join(","), fingerprint(&told.ca_der))
}
