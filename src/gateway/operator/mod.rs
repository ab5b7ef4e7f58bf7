//! # The operator endpoints of the HTTP gateway
//!
//! This crate serves the operations of [`nodenomad_admin`] and the view models of [`nodenomad_view`], over REST and as
//! the gRPC service `nomad.v1.Cluster`. It only parses requests and encodes responses, so both protocols agree with
//! the CLI. Unlike the CLI's JSON, responses use names such as `n1` for IDs.
//!
//! ## Invariants and what guards each
//!
//! - Only a missing permission yields 403; what the cluster's state refuses yields 409: guarded by
//!   `admin::tests::only_a_missing_permission_is_forbidden`.
//! - A poll returns every shard that has changed since its cursor: guarded by
//!   `cursor::tests::only_changed_rows_remain_until_the_version_is_evicted`.
//! - The start time of a problem is never guessed: guarded by
//!   `outlook::tests::start_time_is_reported_only_if_the_start_was_observed`.
//!
//! Every request to the cluster uses the caller's client, so the node authorizes and audits it. An endpoint rejects
//! parameters and fields that it does not know, so that a misplaced `dry_run` never performs an action. This crate does
//! not authenticate, and it persists nothing.

#![forbid(unsafe_code)]

mod values;
mod admin;
mod dry_run;
mod observer;
#[cfg(test)]
mod fixture;
mod outlook;
mod capacity;
mod cursor;
mod state;
mod classes;
mod health;
mod config;
mod schemas;
mod views;
mod jobs;
mod plans;
mod migration_status;
mod action;
mod migrations;
mod nodes;
mod links;
mod can_stop;
mod outbox;
mod shards;
mod shard_actions;
mod scrubs;
mod monitor;
mod why;
mod metadata;
mod upgrade;
mod users;
mod roles;
mod tokens;
mod certs;
mod access;
mod audit;
mod backups;
mod slow_requests;
mod clients;
mod sizes;
mod history;
mod messages;
mod service;

use std::sync::Arc;

use axum::Extension;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use nodenomad_api::{Call, Code, Problem};
use nodenomad_net::compile_once;
use state::OperatorState;

pub use admin::Warned;
pub use cursor::VERSIONS_MAX;
pub use dry_run::DryRun;
pub use jobs::KEPT_KEYS_MAX;
pub use monitor::{ENDED_MIGRATIONS_MAX, RECENT_MS};
pub use schemas::SCHEMA_JOBS_MAX;
pub use state::PASSWORD_HASHES_MAX;
pub use values::WAIT_MAX_MS;

/// The REST endpoints and their description. The paths include `/v1`. Call this once per node.
pub fn rest() -> OpenApiRouter {
    cluster_routes()
        .merge(access_routes())
        .merge(history::routes())
        .merge(schemas::routes())
        .merge(views::routes())
        .merge(jobs::routes())
        .merge(outbox::routes())
        .layer(Extension(Arc::<OperatorState>::default()))
}

/// The methods of `nomad.v1.Cluster`. Call this once per node.
pub fn grpc() -> axum::Router {
    service::routes()
}

/// The response of `/v1/monitor` without a cursor, with which the console's page arrives.
#[compile_once]
pub async fn first_monitor(call: &Call) -> Result<serde_json::Value, Problem> {
    let update = monitor::update(call, &OperatorState::default(), "").await?;
    serde_json::to_value(monitor::Monitor::from(update))
        .map_err(|error| Problem::new(Code::Internal, "cannot encode the response").because(error))
}

fn cluster_routes() -> OpenApiRouter {
    OpenApiRouter::new()
        .routes(routes!(health::get))
        .routes(routes!(monitor::get))
        .routes(routes!(why::get))
        .routes(routes!(sizes::get))
        .routes(routes!(metadata::get_ring))
        .routes(routes!(metadata::get_records))
        .routes(routes!(nodes::get_all))
        .routes(routes!(nodes::get, nodes::delete))
        .routes(routes!(nodes::post_drain))
        .routes(routes!(nodes::post_undrain))
        .routes(routes!(nodes::post_labels))
        .routes(routes!(links::get))
        .routes(routes!(can_stop::get))
        .routes(routes!(shards::get_all))
        .routes(routes!(shards::get))
        .routes(routes!(shard_actions::post_split))
        .routes(routes!(shard_actions::post_merge))
        .routes(routes!(shard_actions::post_lead))
        .routes(routes!(scrubs::get_all, scrubs::post))
        .routes(routes!(migrations::get_all, migrations::post))
        .routes(routes!(migrations::get))
        .routes(routes!(migrations::post_pause))
        .routes(routes!(migrations::post_resume))
        .routes(routes!(migrations::post_cancel))
        .routes(routes!(migrations::post_undo))
        .routes(routes!(migrations::get_limit, migrations::put_limit))
        .routes(routes!(plans::get_all, plans::post))
        .routes(routes!(plans::post_apply))
        .routes(routes!(plans::get))
        .routes(routes!(plans::post_stop))
        .routes(routes!(config::get_all))
        .routes(routes!(config::get, config::put, config::delete))
        .routes(routes!(classes::get_all, classes::put, classes::delete))
        .routes(routes!(classes::get_advice))
        .routes(routes!(upgrade::get))
        .routes(routes!(upgrade::post_hold))
        .routes(routes!(upgrade::post_finish))
        .routes(routes!(backups::get))
        .routes(routes!(backups::get_schedule))
        .routes(routes!(slow_requests::get))
        .routes(routes!(clients::get_all))
        .routes(routes!(clients::post_disconnect))
        .routes(routes!(clients::put_limit, clients::delete_limit))
}

fn access_routes() -> OpenApiRouter {
    OpenApiRouter::new()
        .routes(routes!(users::get_all, users::post))
        .routes(routes!(users::get, users::delete))
        .routes(routes!(users::post_roles))
        .routes(routes!(users::post_work))
        .routes(routes!(users::put_password))
        .routes(routes!(roles::get_all, roles::post))
        .routes(routes!(roles::get, roles::put, roles::delete))
        .routes(routes!(tokens::get_all, tokens::post))
        .routes(routes!(tokens::delete))
        .routes(routes!(certs::get_all, certs::post))
        .routes(routes!(certs::delete))
        .routes(routes!(certs::get_ca))
        .routes(routes!(certs::post_rotate))
        .routes(routes!(certs::post_forget))
        .routes(routes!(access::get_why))
        .routes(routes!(access::get_who))
        .routes(routes!(access::post_enforce))
        .routes(routes!(access::post_open))
        .routes(routes!(audit::get))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn description_has_unique_operations_and_no_dangling_references() {
        let api = serde_json::to_value(rest().into_openapi()).unwrap();
        let mut ids = BTreeSet::new();
        for (path, item) in api["paths"].as_object().unwrap() {
            for operation in item.as_object().unwrap().values() {
                assert!(ids.insert(operation["operationId"].as_str().unwrap()), "{path}");
                assert!(operation["summary"].is_string() && operation["tags"][0].is_string(), "{path}");
            }
        }
        for reference in api.to_string().split("#/components/schemas/").skip(1) {
            let name = reference.split('"').next().unwrap();
            assert!(api["components"]["schemas"].get(name).is_some(), "{name}");
        }
    }
}
