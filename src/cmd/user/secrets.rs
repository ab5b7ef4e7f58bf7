//! `nomad user token` and `nomad user password`: create the secrets with which a user logs in.

use std::time::Duration;

use serde::Serialize;

use crate::access;
use crate::cluster::global::Global;
use crate::cluster::session;
use crate::input::secret_input::SecretReader;
use crate::output::exit::Exit;
use crate::output::failure::{CommandResult, Failure};
use crate::output::{format, table};
use nodenomad_net::identity::Secrets;
use nodenomad_net::identity::password::PasswordHash;
use nodenomad_net::wire::access_request::Body;
use nodenomad_net::wire::{PasswordSet, Secret, UserTokenNew};
use nodenomad_view::access::{is_valid_password, login_target, password_rule};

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

pub async fn token(global: &Global, name: String, ttl: Duration) -> CommandResult {
    let (ui, client) = (global.ui(), session::connect(global).await?);
    let body = Body::UserTokenNew(UserTokenNew { user: name.clone(), ttl_ms: ttl.as_millis() as u64 });
    let reply = access::request(&client, body, || format!("cannot create a token for {name}")).await;
    let reply = reply.map_err(|failure| failure.hint_or_list("nomad user ls", "nomad user ls"))?;
    let credential = reply.credentials.first().cloned().unwrap_or_default();
    let view = TokenView {
        login: format!("nomad login {} --token -", login_target(&session::members(&client), &reply)),
        user: name,
        id: credential.id,
        token: reply.token.map(|token| token.text).unwrap_or_default(),
        expires_at_ms: credential.expires_at_ms,
    };
    let page = || {
        table::pairs(&[
            ("token", view.token.clone()),
            ("valid until", format::datetime(view.expires_at_ms)),
            ("log in with", view.login.clone()),
        ])
    };
    ui.show(&view, page, || view.token.clone())?;
    ui.note("the token is shown only once; to revoke it, use nomad cert revoke");
    Ok(Exit::Done)
}

pub async fn password(global: &Global, name: String) -> CommandResult {
    let (ui, client) = (global.ui(), session::connect(global).await?);
    let needs_current = super::own_password::needs_current(global, &client, &name).await?;
    let mut reader = SecretReader::from_stdin();
    let current = match needs_current {
        true => Some(Secret { text: reader.line(&format!("current password for {name}")).await? }),
        false => None,
    };
    let password = reader.normalized_line(&format!("new password for {name}")).await?;
    if !is_valid_password(&password) {
        return Err(Failure::usage(password_rule()).hint("retry with another password"));
    }
    if reader.is_terminal() && reader.normalized_line("new password again").await? != password {
        return Err(Failure::usage("the passwords do not match").hint("retry the command"));
    }
    drop(reader);
    // Hash the password locally, so that the new password is never sent.
    let hash = PasswordHash::new(password.as_bytes(), &Secrets::System).to_text();
    let body = Body::PasswordSet(PasswordSet { user: name.clone(), password: hash, current });
    let set = access::request(&client, body, || format!("cannot set the password of {name}")).await;
    let hint =
        if needs_current { "retry, or ask an administrator to set the password" } else { "nomad user ls" };
    let set = set.map_err(|failure| failure.hint(hint))?;
    let view = PasswordView {
        login: format!("nomad login {} --user {name}", login_target(&session::members(&client), &set)),
        id: set.credentials.first().map(|credential| credential.id.clone()).unwrap_or_default(),
        user: name,
    };
    let page = || table::pairs(&[("user", view.user.clone()), ("log in with", view.login.clone())]);
    ui.show(&view, page, || view.login.clone())?;
    Ok(Exit::Done)
}
