//! Gathers the catalog and the caller's permissions for [`nodenomad_model::jobs::bulk::plan`].
//!
//! All requests are reads that need no permission. The catalog lists the graphs and views in which the caller is
//! allowed to read or write some key, even if their definitions are hidden from the caller.

use futures_util::future::{try_join, try_join_all};
use nodenomad_model::data::key::KeyRange;
use nodenomad_model::id::NodeId;
use nodenomad_model::jobs::bulk::{self, Catalog, Plan, Refusal, Request};
use nodenomad_model::metadata::access::{Permissions, Rule, Verb};
use nodenomad_model::metadata::system::SystemKey;
use nodenomad_model::shard::fence::Fences;
use nodenomad_model::wire::Guard;
use nodenomad_net::planted_bug::{Bug, planted};
use nodenomad_net::wire::{
    AccessRequest, AccessWhy, CatalogRequest, FailureCode, access_request, admin_request,
};

use crate::error::{Cause, Error};
use crate::kv::Client;

impl Client {
    /// Plans an operation of several writes. Changes nothing.
    ///
    /// # Errors
    /// [`Error::Forbidden`] if a permission is missing, and [`Error::Invalid`] if a span refuses the operation.
    #[doc(hidden)]
    pub async fn plan_bulk(&self, request: &Request) -> Result<Plan, Error> {
        // Boxed, so that the futures of callers do not each carry five requests.
        let (catalog, permissions) = Box::pin(try_join(self.catalog(), self.granted(&request.needs))).await?;
        bulk::plan(request, &catalog, &permissions).map_err(|refusal| self.bulk_refusal(&refusal))
    }

    /// Fails with [`Error::Forbidden`] unless the caller has all `verbs`. `read` and `write` must cover `range`.
    #[doc(hidden)]
    pub async fn require_permissions(&self, verbs: &[Verb], range: &KeyRange) -> Result<(), Error> {
        self.granted(&bulk::needs(verbs, range)).await.map(drop)
    }

    /// Returns the current classes, graphs and views.
    #[doc(hidden)]
    pub async fn catalog(&self) -> Result<Catalog, Error> {
        let (map, guards) = try_join(self.newest_map(), self.guards()).await?;
        Ok(Catalog { classes: map.classes().clone(), guards })
    }

    /// Converts a refusal into the error with which a node would refuse the write.
    #[doc(hidden)]
    pub fn bulk_refusal(&self, refusal: &Refusal) -> Error {
        match refusal {
            Refusal::Permission(_) => self.denial(refusal.to_string()),
            Refusal::Span { .. } => self.refusal(refusal.to_string()),
        }
    }

    /// Returns [`Error::Invalid`] with this reason, for a write that a node would refuse.
    #[doc(hidden)]
    pub fn refusal(&self, reason: String) -> Error {
        self.0.refusal(reason)
    }

    fn denial(&self, message: String) -> Error {
        let node = self.0.nearest_member().unwrap_or(NodeId(0));
        Error::Forbidden(Cause::Failure { node, code: FailureCode::FailureForbidden, message })
    }

    async fn guards(&self) -> Result<Vec<Guard>, Error> {
        let request = CatalogRequest { guards_only: true, ..CatalogRequest::default() };
        let catalog = self.read_catalog(request).await?;
        let key = SystemKey::Fence.key();
        let record = catalog.rows.iter().find(|row| row.key == key.as_bytes());
        let fences = Fences::decode(record.map(|row| &row.value[..]))
            .map_err(|_| Error::Internal(Cause::Senseless { what: "the guards cannot be decoded" }))?;
        Ok(fences.guards().cloned().collect())
    }

    /// Returns the permissions that `needs` describe, if the meta leader confirms that the caller has all of them.
    async fn granted(&self, needs: &[Rule]) -> Result<Permissions, Error> {
        let denials = try_join_all(needs.iter().map(|need| self.why_denied(need))).await?;
        match denials.into_iter().flatten().next() {
            Some(reason) if !planted(Bug::PermissionsNotPlanned) => Err(self.denial(reason)),
            _ => Ok(Permissions::from_rules(needs)),
        }
    }

    async fn why_denied(&self, need: &Rule) -> Result<Option<String>, Error> {
        let why =
            AccessWhy { user: String::new(), verb: need.verb.to_string(), key: need.prefix.clone().into() };
        let request = AccessRequest { body: Some(access_request::Body::Why(why)) };
        match self.admin(admin_request::Body::Access(request)).await {
            Ok(reply) => Ok(reply.access.filter(|access| !access.allowed).map(|access| access.sentence)),
            // The caller is a member or uses an insecure cluster, and so is not a user with permissions.
            Err(Error::Invalid(_)) => Ok(None),
            Err(error) => Err(error),
        }
    }
}
