//! The users, roles and settings that a restore brings back on request.
//!
//! A restore only adds users and roles, and never changes whether permissions are enforced. A user that the cluster
//! already has gets none of the backup's credentials, because it may be another person of the same name.

use std::collections::{BTreeMap, BTreeSet};

use nodenomad_client::{Cause, Client, Error};
use nodenomad_model::data::key::KeyRange;
use nodenomad_model::metadata::access::{ROLES_MAX, USERS_MAX, Verb, rate_limit::USER_LIMITS_SINCE};
use nodenomad_model::metadata::config;
use nodenomad_model::metadata::system::SystemKey;
use nodenomad_model::wire::{CredentialRecord, RoleRecord, UserLimit, UserRecord};
use nodenomad_net::wire::access_request::Body;
use nodenomad_net::wire::{
    AccessList, AccessReply, AccessRequest, ConfigSet, RolePut, UserAdd, UserLimitSet, admin_request,
};
use prost::Message;

use crate::catalog_rows::CatalogRows;

#[derive(Debug, Default)]
pub(super) struct AccountChanges {
    settings: Vec<ConfigSet>,
    roles: Vec<RoleRecord>,
    users: Vec<(UserRecord, Vec<CredentialRecord>)>,
}

impl AccountChanges {
    /// Selects the settings that the backup's cluster had changed, as far as this cluster accepts them.
    pub fn plan_settings(&mut self, saved: &CatalogRows, warnings: &mut Vec<String>) {
        for (key, value) in &saved.rows {
            let Some(SystemKey::Config(name)) = SystemKey::parse(key) else { continue };
            let value = String::from_utf8_lossy(value).into_owned();
            let checked = config::setting(&name).and_then(|it| it.parse(&value));
            match checked {
                Ok(_) => self.settings.push(ConfigSet { name, value, ..ConfigSet::default() }),
                Err(error) => warnings.push(format!("the setting {name} is not restored: {error}")),
            }
        }
    }

    /// Selects the missing users and roles. Fails if the name of a role now stands for other permissions.
    pub async fn plan_users(
        &mut self,
        client: &Client,
        saved: &CatalogRows,
        warnings: &mut Vec<String>,
    ) -> Result<(), Error> {
        let current = send(client, Body::List(AccessList {})).await?;
        let now_ms = client.seen().ms();
        let mut users = Vec::new();
        let mut credentials = BTreeMap::<String, Vec<CredentialRecord>>::new();
        let damaged =
            |_: prost::DecodeError| Error::Internal(Cause::Senseless { what: "a user cannot be decoded" });
        for (key, value) in &saved.rows {
            match SystemKey::parse(key) {
                Some(SystemKey::Role(_)) => {
                    self.plan_role(client, RoleRecord::decode(value.clone()).map_err(damaged)?, &current)?;
                }
                Some(SystemKey::User(_)) => users.push(UserRecord::decode(value.clone()).map_err(damaged)?),
                Some(SystemKey::Credential(_)) => {
                    let credential = CredentialRecord::decode(value.clone()).map_err(damaged)?;
                    if !credential.is_expired(now_ms) {
                        credentials.entry(credential.user.clone()).or_default().push(credential);
                    }
                }
                _ => {}
            }
        }
        for mut user in users {
            // A limit that expires belongs to an incident of the backup's cluster.
            user.limit.take_if(|limit| limit.expires_at_ms.is_some());
            match current.users.iter().find(|own| own.name == user.name) {
                None => {
                    let own = credentials.remove(&user.name).unwrap_or_default();
                    self.users.push((user, own));
                }
                Some(own) if BTreeSet::from_iter(&own.roles) != BTreeSet::from_iter(&user.roles) => {
                    warnings.push(format!(
                        "the user {} has other roles than in the backup, and keeps them",
                        user.name
                    ));
                }
                Some(_) => {}
            }
        }
        if self.users.iter().any(|(_, own)| !own.is_empty()) {
            warnings.push(
                "passwords and tokens return as they were at the restored time, including those that were revoked later"
                    .to_owned(),
            );
        } else if !self.users.is_empty() {
            warnings.push("the restored users have no credentials; see nomad user --help".to_owned());
        }
        self.check_users(client, &current).await
    }

    /// Fails if the cluster would refuse a request of [`AccountChanges::apply_users`], which follows all other writes.
    async fn check_users(&self, client: &Client, current: &AccessReply) -> Result<(), Error> {
        if current.users.len() + self.users.len() > USERS_MAX
            || current.roles.len() + self.roles.len() > ROLES_MAX
        {
            let message = format!("the cluster would have more than {USERS_MAX} users or {ROLES_MAX} roles");
            return Err(client.refusal(message));
        }
        let taken = BTreeSet::from_iter(current.credentials.iter().map(|it| &it.id));
        if let Some(clash) = self.users.iter().flat_map(|(_, own)| own).find(|it| taken.contains(&it.id)) {
            return Err(client.refusal(format!("the credential {} now belongs to another user", clash.id)));
        }
        if let Some((UserRecord { name, .. }, _)) = self.users.iter().find(|(user, _)| user.limit.is_some()) {
            if !client.has_version(USER_LIMITS_SINCE).await? {
                let message =
                    format!("the rate limit of {name} requires cluster version {USER_LIMITS_SINCE}");
                return Err(client.refusal(message));
            }
            client.require_permissions(&[Verb::Operate], &KeyRange::user()).await?;
        }
        Ok(())
    }

    fn plan_role(&mut self, client: &Client, role: RoleRecord, current: &AccessReply) -> Result<(), Error> {
        let rules = |role: &RoleRecord| {
            role.rules.iter().map(|rule| (rule.verb.clone(), rule.prefix.clone())).collect::<BTreeSet<_>>()
        };
        match current.roles.iter().find(|own| own.name == role.name) {
            None => self.roles.push(role),
            Some(own) if rules(own) == rules(&role) => {}
            Some(_) => {
                return Err(client.refusal(format!(
                    "the role {} has other permissions than in the backup, which its restored users would get",
                    role.name
                )));
            }
        }
        Ok(())
    }

    pub fn describe(&self) -> Vec<String> {
        let settings = self.settings.iter().map(|it| format!("set {} to {}", it.name, it.value));
        let roles = self.roles.iter().map(|role| format!("restore the role {}", role.name));
        let users = self.users.iter().map(|(user, _)| format!("restore the user {}", user.name));
        settings.chain(roles).chain(users).collect()
    }

    pub async fn apply_settings(&self, client: &Client) -> Result<(), Error> {
        for setting in &self.settings {
            client.admin(admin_request::Body::ConfigSet(setting.clone())).await?;
        }
        Ok(())
    }

    pub async fn apply_users(&self, client: &Client) -> Result<(), Error> {
        for role in &self.roles {
            send(client, Body::RolePut(RolePut { role: Some(role.clone()), replace: false, handover: None }))
                .await?;
        }
        for (user, credentials) in &self.users {
            let add = UserAdd { name: user.name.clone(), roles: user.roles.clone() };
            send(&client.with_restored_credentials(credentials.clone()), Body::UserAdd(add)).await?;
            if let Some(UserLimit { requests_per_s, .. }) = user.limit {
                let set = UserLimitSet { user: user.name.clone(), requests_per_s, duration_ms: 0 };
                send(client, Body::UserLimit(set)).await?;
            }
        }
        Ok(())
    }
}

async fn send(client: &Client, body: Body) -> Result<AccessReply, Error> {
    let reply = client.admin(admin_request::Body::Access(AccessRequest { body: Some(body) })).await?;
    Ok(reply.access.unwrap_or_default())
}
