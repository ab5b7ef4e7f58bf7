//! Creates, lists and revokes join tokens. [`crate::meta::join`] admits the nodes that present them.

use bytes::Bytes;
use nodenomad_model::metadata::system::{Listing, SystemKey, is_name};
use nodenomad_model::metadata::token::{USES_MAX, redact};
use nodenomad_model::wire::TokenRecord;
use nodenomad_net::identity::JoinToken;
use nodenomad_net::wire::{AdminReply, TokenNew};
use prost::Message;

use crate::meta::authority;
use crate::meta::controller::Controller;
use crate::meta::controller::admin::AdminError;

/// Maximum number of join tokens.
pub const TOKENS_MAX: usize = 1000;
/// Maximum lifetime of a join token, in milliseconds: 30 days.
pub const TOKEN_MAX_MS: u64 = 30 * 24 * 3600 * 1000;

impl Controller {
    pub(crate) async fn token_new(&self, new: &TokenNew) -> Result<AdminReply, AdminError> {
        if !(1..=TOKEN_MAX_MS).contains(&new.ttl_ms) || !(1..=USES_MAX).contains(&new.uses) {
            let message =
                format!("a join token must have a lifetime of up to 30 days and allow 1 to {USES_MAX} uses");
            return Err(AdminError::Invalid(message));
        }
        if self.all_tokens()?.len() >= TOKENS_MAX {
            return Err(AdminError::Invalid(format!(
                "the limit of {TOKENS_MAX} join tokens has been reached; revoke some first"
            )));
        }
        // The CA may have been rotated since this node started.
        let authority = authority::load(&self.metadata, &self.view.current())?;
        let fingerprint = authority.map_or_else(|| self.ca_fingerprint.clone(), |it| it.fingerprint());
        let token = JoinToken::generate(&fingerprint, &self.secrets);
        let now_ms = self.clock.wall_ms();
        let record = TokenRecord {
            id: token.id.clone(),
            secret_hash: Bytes::copy_from_slice(&token.secret_hash()),
            expires_at_ms: now_ms + new.ttl_ms,
            uses_left: new.uses,
            used_by: Vec::new(),
            created_at_ms: now_ms,
            nodes: Vec::new(),
        };
        self.metadata.write(&SystemKey::Token(token.id.clone()), &record, None).await?;
        Ok(AdminReply { token: token.to_string(), tokens: vec![redact(&record)], ..AdminReply::default() })
    }

    pub(crate) async fn token_revoke(&self, id: &str, dry_run: bool) -> Result<AdminReply, AdminError> {
        let key = SystemKey::Token(id.to_owned());
        let existed = is_name(id)
            && if dry_run {
                self.metadata.stamp(&key)?.is_some()
            } else {
                self.metadata.remove(&key).await?
            };
        if !existed {
            return Err(AdminError::NotFound(format!("token {id} does not exist")));
        }
        Ok(AdminReply::default())
    }

    pub(crate) fn tokens(&self) -> Result<AdminReply, AdminError> {
        Ok(AdminReply { tokens: self.all_tokens()?.iter().map(redact).collect(), ..AdminReply::default() })
    }

    fn all_tokens(&self) -> Result<Vec<TokenRecord>, AdminError> {
        let rows = self.rows(&Listing::Tokens.range(), TOKENS_MAX + 1)?;
        Ok(rows.into_iter().filter_map(|row| TokenRecord::decode(row.value).ok()).collect())
    }
}
