//! Stores the definitions of materialized views, and guards their target prefixes ([`nodenomad_model::shard::fence`]).
//!
//! The controller does not parse SQL. The maintainer checks that a query reads only the source prefix of its record,
//! which is the prefix that its owner must be allowed to read ([`crate::meta::controller::security::owners`]).

use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::KeyRange;
use nodenomad_model::data::materialized::VIEWS_MAX;
use nodenomad_model::jobs::data_job::JobClaim;
use nodenomad_model::metadata::access::Verb;
use nodenomad_model::metadata::class::{Evict, Storage};
use nodenomad_model::metadata::system::{Listing, NAME_MAX_BYTES, SystemKey, is_name};
use nodenomad_model::reason::UNKNOWN_REQUEST;
use nodenomad_model::schedule::placement::Derived;
use nodenomad_model::shard::fence::{prefix_range, prefixes_overlap};
use nodenomad_model::wire::Owner;
use nodenomad_net::wire::{AdminReply, ViewRecord, ViewRequest, view_request::Body};
use nodenomad_query::TEXT_MAX_BYTES;
use prost::Message;

use crate::meta::controller::Controller;
use crate::meta::controller::admin::AdminError;
use crate::meta::metadata::{MetaError, MetadataBatch};

impl Controller {
    /// `user` is `None` for a member.
    pub(crate) async fn view_request(
        &self,
        req: &ViewRequest,
        user: Option<&str>,
        job: Option<JobClaim>,
        dry_run: bool,
    ) -> Result<AdminReply, AdminError> {
        let views = match &req.body {
            Some(Body::Create(view)) => vec![self.create_view(view, user, job, dry_run).await?],
            Some(Body::Drop(view)) => vec![self.drop_view(view, job).await?],
            Some(Body::List(_)) => {
                self.views()?.into_iter().filter(|view| self.is_visible(view, user)).collect()
            }
            None => return Err(AdminError::Invalid(UNKNOWN_REQUEST.to_owned())),
        };
        Ok(AdminReply { views, ..AdminReply::default() })
    }

    /// Returns all views in this node's replica of the metadata, oldest first.
    pub fn views(&self) -> Result<Vec<ViewRecord>, AdminError> {
        let mut views: Vec<ViewRecord> = self.stored_views()?.into_iter().map(|(view, _)| view).collect();
        views.sort_by_key(|view| view.since);
        Ok(views)
    }

    /// Removes a dropped view, whose rows must have been deleted, and releases its target.
    pub async fn remove_view(&self, dropped: &ViewRecord) -> Result<(), AdminError> {
        if let Some((view, stamp)) = self.stored_views()?.into_iter().find(|(view, _)| view == dropped) {
            let change = MetadataBatch::default().delete(&SystemKey::View(view.name), stamp);
            self.metadata.commit(self.change_fence(change, view.target.as_bytes(), None)?).await?;
        }
        Ok(())
    }

    fn stored_views(&self) -> Result<Vec<(ViewRecord, Timestamp)>, MetaError> {
        let rows = self.metadata.list(Listing::Views, VIEWS_MAX)?.into_iter();
        let damaged = |_| MetaError::Damaged("a view".to_owned());
        rows.map(|row| Ok((ViewRecord::decode(row.value).map_err(damaged)?, row.stamp))).collect()
    }

    /// Whether a user may see the definition of a view.
    pub fn is_visible(&self, view: &ViewRecord, user: Option<&str>) -> bool {
        let access = &self.view.current().access;
        let (Some(user), Ok(target)) = (user, prefix_range(view.target.as_bytes())) else { return true };
        !access.is_enforced()
            || access
                .user(user)
                .is_some_and(|user| user.rights.allows_key(Verb::Read, target.start.as_bytes()))
    }

    async fn create_view(
        &self,
        new: &ViewRecord,
        user: Option<&str>,
        job: Option<JobClaim>,
        dry_run: bool,
    ) -> Result<ViewRecord, AdminError> {
        // The fence is read first. Every change of a view changes it, so the commit fails if the list is outdated.
        let change = MetadataBatch::default();
        let (change, since) =
            self.edit_fences(change, |fences| fences.changed(new.target.as_bytes(), Some(Owner::View)))?;
        let views = self.views()?;
        if let Some(old) = views.iter().find(|old| old.name == new.name) {
            return match (&old.query, &old.source, &old.target) == (&new.query, &new.source, &new.target) {
                _ if old.dropping => {
                    Err(AdminError::Conflict(format!("the view {} is still being dropped", old.name)))
                }
                true => Ok(old.clone()),
                false => {
                    Err(AdminError::Conflict(format!("the view {} exists with another definition", old.name)))
                }
            };
        }
        // The commit fails if a class has changed since the check.
        let classes = Some(self.view.classes().version()).filter(|version| *version != Timestamp::ZERO);
        let change = change.check_once(&SystemKey::ClassesVersion, classes);
        self.check_new_view(new, &views).map_err(AdminError::Invalid)?;
        let derived = Derived::View { name: &new.name, source: new.source.as_bytes() };
        derived.leaks(&self.view.classes()).first().map_or(Ok(()), |leak| Err(AdminError::from(leak)))?;
        let change = self.respect_reservations(change, &target_of(new)?, job)?;
        let owner = self.owner_named(user.unwrap_or_default());
        let view = ViewRecord { since, dropping: false, owner, ..new.clone() };
        if !dry_run {
            let change = change.put(&SystemKey::View(view.name.clone()), view.encode_to_vec(), None);
            self.metadata.commit(change).await?;
        }
        Ok(view)
    }

    fn check_new_view(&self, new: &ViewRecord, views: &[ViewRecord]) -> Result<(), String> {
        let overlaps_target = |prefix: &str| prefixes_overlap(prefix.as_bytes(), new.target.as_bytes());
        let (target, classes) =
            (prefix_range(new.target.as_bytes()).map_err(|it| it.to_string())?, self.view.classes());
        let loses_rows = classes.spans_in(&target).map(|span| &span.owner.class).any(|class| {
            class.storage == Storage::Memory || class.evict != Evict::No || class.ttl_ms.is_some()
        });
        let reads_memory = KeyRange::with_prefix(new.source.as_bytes()).is_ok_and(|source| {
            classes.spans_in(&source).any(|span| span.owner.class.storage == Storage::Memory)
        });
        if !is_name(&new.name) {
            Err(format!(
                "the name of a view has 1 to {NAME_MAX_BYTES} of the characters a-z, 0-9, _, . and -"
            ))
        } else if new.query.len() > TEXT_MAX_BYTES || new.source.len() > TEXT_MAX_BYTES {
            Err(format!("the query of a view has at most {TEXT_MAX_BYTES} bytes"))
        } else if views.len() >= VIEWS_MAX {
            Err(format!("a cluster can have at most {VIEWS_MAX} views"))
        } else if overlaps_target(&new.source) {
            Err("the target prefix overlaps the prefix that the query reads".to_owned())
        } else if let Some(other) =
            views.iter().find(|it| overlaps_target(&it.target) || overlaps_target(&it.source))
        {
            // A view can read only older views, so no views can update each other in a cycle.
            Err(format!("the target prefix overlaps the source or the target of the view {}", other.name))
        } else if loses_rows {
            Err("the class of the target prefix expires or evicts keys, or keeps them in memory".to_owned())
        } else if reads_memory {
            Err("the query reads keys in the memory tier, whose changes a view cannot follow".to_owned())
        } else {
            Ok(())
        }
    }

    async fn drop_view(&self, named: &ViewRecord, job: Option<JobClaim>) -> Result<ViewRecord, AdminError> {
        let mut views = self.stored_views()?.into_iter();
        let found = views.find(|(view, _)| view.name == named.name && view.target == named.target);
        let (view, stamp) = found.ok_or_else(|| AdminError::NotFound("there is no such view".to_owned()))?;
        if view.dropping {
            return Ok(view);
        }
        // A new guard stops every maintainer that does not know of the drop.
        let change = MetadataBatch::default();
        let (change, since) =
            self.edit_fences(change, |fences| fences.changed(view.target.as_bytes(), Some(Owner::View)))?;
        let change = self.respect_reservations(change, &target_of(&view)?, job)?;
        let view = ViewRecord { since, dropping: true, ..view };
        self.metadata
            .commit(change.put(&SystemKey::View(view.name.clone()), view.encode_to_vec(), Some(stamp)))
            .await?;
        Ok(view)
    }
}

fn target_of(view: &ViewRecord) -> Result<KeyRange, AdminError> {
    prefix_range(view.target.as_bytes()).map_err(|error| AdminError::Invalid(error.to_string()))
}
