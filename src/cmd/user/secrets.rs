//! `nomad user token` and `nomad user password`: create the secrets with which a user logs in.

use std::time::Duration;

use nodenomad_admin::{access, tokens, users};
use nodenomad_client::Client;
use nodenomad_model::metadata::access::Verb;
use nodenomad_net::identity::Secrets;
use nodenomad_net::identity::password::PasswordHash;
use nodenomad_net::transport::Peer;
use nodenomad_view::access::{is_valid_password, password_rule};
use serde::Serialize;

use crate::cluster::global::Global;
use crate::cluster::session;
use crate::input::secret_input::SecretReader;
use crate::output::exit::Exit;
use crate::output::failure::{CommandResult, Failure};
use crate::output::{format, table};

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
    let tokens::Issued { id, token, expires_at_ms, command } =
        ui.warned(tokens::for_user(&client, &name, ttl.as_millis() as u64).await?);
    let view = TokenView { user: name, id, token, expires_at_ms, login: command };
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
    let needs_current = needs_current(global, &client, &name).await?;
    let mut reader = SecretReader::from_stdin();
    let current = match needs_current {
        true => Some(reader.line(&format!("current password for {name}")).await?),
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
    let set = ui.warned(users::set_password(&client, &name, users::NewPassword { hash, current }).await?);
    let view = PasswordView { user: name, id: set.id, login: set.command };
    let page = || table::pairs(&[("user", view.user.clone()), ("log in with", view.login.clone())]);
    ui.show(&view, page, || view.login.clone())?;
    Ok(Exit::Done)
}

/// True if `name` is the caller, and the caller lacks the permission to set passwords.
async fn needs_current(global: &Global, client: &Client, name: &str) -> Result<bool, Failure> {
    let identity = global.target()?.context.identity().ok().flatten();
    let caller = identity.and_then(|identity| identity.peer().ok());
    // If the check fails, the request that sets the password reports the cause.
    Ok(matches!(caller, Some((_, Peer::Client(user))) if user == name)
        && access::why(client, String::new(), Verb::Access, Default::default())
            .await
            .is_ok_and(|it| !it.allowed))
}
