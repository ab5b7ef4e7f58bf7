//! Reads definitions from a cluster of version 3 or later, also while its meta leader runs release 0.3.0.

use crate::catalog::{Catalog, Definition};
use crate::manifest::StoredView;
use nodenomad_client::{Client, Error};
use nodenomad_model::class::PrefixClass;
use nodenomad_model::version::RELIABLE_SCANS_SINCE;
use nodenomad_net::wire::{ViewList, ViewRecord, ViewRequest, admin_request, outbox_request, view_request};

/// Refuses a cluster whose scans can skip keys, and which has neither definitions nor absolute expiry times.
pub async fn require_version(client: &Client) -> Result<(), Error> {
    match client.cluster_version().await? >= Some(RELIABLE_SCANS_SINCE) {
        true => Ok(()),
        false => {
            Err(client.refusal(format!("complete exports require cluster version {RELIABLE_SCANS_SINCE}")))
        }
    }
}

/// Returns the current definitions, with requests that release 0.3.0 knows.
pub async fn current_catalog(client: &Client) -> Result<Catalog, Error> {
    let map = client.newest_map().await?;
    let mut definitions: Vec<Definition> =
        map.classes().iter().map(|class| Definition::Class(PrefixClass::clone(class))).collect();
    for stored in client.schemas().await?.into_iter().filter(|stored| !stored.record.dropped) {
        definitions.push(Definition::Schema {
            name: stored.record.name.clone(),
            prefix: stored.schema.prefix.clone(),
            text: stored.record.text.clone(),
        });
    }
    let list = ViewRequest { body: Some(view_request::Body::List(ViewList {})) };
    let mut views = client.admin(admin_request::Body::View(list)).await?.views;
    // A view can read only older views.
    views.sort_by_key(|view| view.since);
    for ViewRecord { name, query, source, target, .. } in views.into_iter().filter(|view| !view.dropping) {
        definitions.push(Definition::View(StoredView { name, query, source, target }));
    }
    Ok(Catalog(definitions))
}

/// Returns the current source of a merge function. Needs the permission `monitor`.
pub async fn merge_function(client: &Client, name: &str) -> Result<Option<String>, Error> {
    let reply = client.outbox(None, outbox_request::Body::FunctionGet(name.to_owned())).await?;
    Ok(reply.function.map(|function| function.source))
}
