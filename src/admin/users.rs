//! Adds and removes users, and changes their roles, their passwords and the background work that they own.

use nodenomad_client::Client;
use nodenomad_model::metadata::access::Verb;
use nodenomad_model::reason::Reason;
use nodenomad_model::wire::UserRecord;
use nodenomad_net::wire::access_request::Body;
use nodenomad_net::wire::{
    AccessReply, Handover, PasswordSet, Secret, UserAdd, UserGrant, UserRemove, WorkAssign,
};
use nodenomad_view::access::login_target;

use super::access::is_taken;
use super::error::{Error, ErrorKind};
use super::outcome::Outcome;
use super::request::{Request, only};

const LIST: &str = "nomad user ls";

/// Both lists take effect together.
#[derive(Default)]
pub struct RoleChange {
    pub grant: Vec<String>,
    pub revoke: Vec<String>,
}

impl RoleChange {
    /// The change that leads from one list of roles to another.
    pub fn between(from: &[String], to: &[String]) -> RoleChange {
        let only =
            |these: &[String], not: &[String]| these.iter().filter(|it| !not.contains(it)).cloned().collect();
        RoleChange { grant: only(to, from), revoke: only(from, to) }
    }
}

pub struct NewPassword {
    /// The text of the password's hash. The caller computes it, because that takes a thread and several MiB.
    pub hash: String,
    /// With the current password, users can change their own without the `access` permission.
    pub current: Option<String>,
}

/// A password that was set.
pub struct Password {
    /// The ID of the credential.
    pub id: String,
    /// A command that uses it.
    pub command: String,
}

pub async fn add(
    client: &Client,
    name: &str,
    roles: Vec<String>,
    dry_run: bool,
) -> Result<Outcome<UserRecord>, Error> {
    let request = Request::access(
        Body::UserAdd(UserAdd { name: name.to_owned(), roles }),
        format!("cannot add {name}"),
    );
    let sent = request.hint(LIST).list("nomad role ls").dry_run(dry_run).send_access(client).await;
    if let Err(error) = &sent
        && is_taken(client, error, |all| all.users.iter().any(|it| it.name == name)).await
    {
        let error = Error::new(ErrorKind::Taken, format!("the user {name} already exists"));
        return Err(error.hint(format!("nomad user grant {name} ROLE to add a role, or choose another name")));
    }
    describe(sent?, dry_run)
}

pub async fn change_roles(
    client: &Client,
    name: &str,
    change: RoleChange,
    handover: Option<Handover>,
    dry_run: bool,
) -> Result<Outcome<UserRecord>, Error> {
    let body = Body::UserGrant(UserGrant {
        name: name.to_owned(),
        add: change.grant,
        take: change.revoke,
        handover,
    });
    let request = Request::access(body, format!("cannot change the roles of {name}"));
    let request = request.hint(LIST).list("nomad user ls; nomad role ls").dry_run(dry_run);
    describe(request.send_access(client).await.map_err(with_handover_hint)?, dry_run)
}

/// Removes a user and all their credentials.
pub async fn remove(
    client: &Client,
    name: &str,
    handover: Option<Handover>,
    dry_run: bool,
) -> Result<Outcome, Error> {
    let request = Request::access(
        Body::UserRemove(UserRemove { name: name.to_owned(), handover }),
        format!("cannot remove {name}"),
    );
    let (_, outcome) = request.hint(LIST).dry_run(dry_run).send(client).await.map_err(with_handover_hint)?;
    let summary = match dry_run {
        true => format!("would remove user {name} and all their credentials, which cannot be undone"),
        false => format!("removed user {name} and closed their connections"),
    };
    Ok(outcome.with(summary, ()))
}

/// The warning for callers who change their own roles to `roles`, if none of those allows changing them back.
pub fn lockout(directory: &AccessReply, roles: &[String]) -> Option<String> {
    let keeps_access = nodenomad_view::access::roles(&directory.roles)
        .iter()
        .any(|role| roles.contains(&role.name) && role.rules.iter().any(|rule| rule == Verb::Access.name()));
    (directory.enforced && !keeps_access)
        .then(|| "you lose the access permission, and only another user can grant it again".to_owned())
}

/// Makes a user the owner of `view:NAME`, `feed:NAME`, `backup-schedule` or `backup-log`.
pub async fn assign(client: &Client, name: &str, work: &str) -> Result<Outcome, Error> {
    let body = Body::WorkAssign(WorkAssign { user: name.to_owned(), work: work.to_owned() });
    let request = Request::access(body, format!("cannot change the owner to {name}"));
    let request = request.hint(format!("nomad user grant {name} ROLE")).list("nomad user assign --help");
    Ok(request.send(client).await?.1.with(format!("{name} now owns {work}"), ()))
}

/// If a change was refused because it would stop background work, returns the message that lists the work.
pub fn stopping_work(error: &Error) -> Option<String> {
    let refusal = error.cluster_error().filter(|error| error.reason() == Some(Reason::StopsWork))?;
    Some(refusal.cause().to_string())
}

pub(crate) fn with_handover_hint(error: Error) -> Error {
    match stopping_work(&error) {
        Some(_) => error
            .hint("nomad user assign USER WORK; or send the request with new_owner=USER or stop_work=true"),
        None => error,
    }
}

pub async fn set_password(client: &Client, name: &str, new: NewPassword) -> Result<Outcome<Password>, Error> {
    let hint =
        if new.current.is_some() { "retry, or ask an administrator to set the password" } else { LIST };
    let set = PasswordSet {
        user: name.to_owned(),
        password: new.hash,
        current: new.current.map(|text| Secret { text }),
    };
    let request = Request::access(Body::PasswordSet(set), format!("cannot set the password of {name}"));
    let (reply, outcome) = request.hint(hint).send_access(client).await?;
    let password = Password {
        id: reply.credentials.first().map(|credential| credential.id.clone()).unwrap_or_default(),
        command: format!("nomad login {} --user {name}", login_target(client, &reply)),
    };
    Ok(outcome.with(format!("{name} has a new password"), password))
}

fn describe((reply, outcome): (AccessReply, Outcome), dry_run: bool) -> Result<Outcome<UserRecord>, Error> {
    let user = only(reply.users, "user", LIST)?;
    let summary = match (&user.name, &user.roles[..]) {
        (name, []) if dry_run => format!("{name} would have no role"),
        (name, roles) if dry_run => format!("{name} would have the roles {}", roles.join(", ")),
        (name, []) => format!("{name} has no role yet (nomad user grant {name} ROLE)"),
        (name, roles) => format!("{name} has the roles {}", roles.join(", ")),
    };
    Ok(outcome.with(summary, user))
}
