//! # Background services of a node
//!
//! Each service is a [`nodenomad_node::run::worker::Worker`] that acts with the node's privileges. `nomad serve` and the
//! simulation both start them with [`start`].
//!
//! | module | tasks | where they run |
//! |---|---|---|
//! | `views` | one per materialized view | the meta leader |
//! | `schemas` | one per schema, which only reports an unfinished change or migration | the meta leader |
//! | `vertex_removal` | one per graph | the meta leader |
//! | `data_jobs` | one per unfinished data job; the expiry of ended jobs | the meta leader |
//! | `history_cuts` | the record of restored disks; one rebuild per cut | the meta leader |
//! | `feeds` | one per named feed, which moves its history hold | the meta leader |
//! | `backups` | the schedule, the log, and checks of new locations | the meta leader |
//! | `owners` | one per view, feed or backup that needs an owner, which reports that | the meta leader |
//! | `health` | the check of health and capacity for the metrics | the meta leader |
//! | `page_gc` | removal of the pages of deleted collections | every node |
//! | `field_expiry` | removal of the expired fields of hashes | every node |
//! | `class_upkeep` | renewal of TTLs; one task per shard with a size limit | every node; the shard's leader |
//! | [`nodenomad_outbox`] | recovery of the outbox, which then runs by itself | every node |
//!
//! [`shutdown_wait`] is no worker. It runs once, between a stop signal and the shutdown.

#![forbid(unsafe_code)]
// The future of a request nests deeply, and the compiler recurses to compute its layout.
#![recursion_limit = "256"]

mod context;
mod views;
mod schemas;
mod vertex_removal;
mod data_jobs;
mod history_cuts;
mod feeds;
mod backups;
mod owners;
mod health;
mod page_gc;
mod field_expiry;
mod class_upkeep;
pub mod shutdown_wait;

pub use backups::OpenRepository;

use nodenomad_net::rng::Rng;
use nodenomad_node::run::server::NodeHandle;
use nodenomad_node::run::worker;

use context::Context;

/// The services to run. A server runs all of them, and a simulation may leave some out.
#[derive(Clone, Default)]
pub struct Services {
    pub outbox: bool,
    /// Page collection, field expiry, renewal and eviction.
    pub upkeep: bool,
    pub views: bool,
    pub schemas: bool,
    pub graphs: bool,
    /// Data jobs, history cuts and feeds.
    pub jobs: bool,
    pub health: bool,
    pub backups: Option<OpenRepository>,
}

impl Services {
    pub fn all(open: OpenRepository) -> Services {
        Services {
            outbox: true,
            upkeep: true,
            views: true,
            schemas: true,
            graphs: true,
            jobs: true,
            health: true,
            backups: Some(open),
        }
    }
}

/// Runs services until the node stops.
pub fn start(node: NodeHandle, services: Services, rng: Rng) {
    let context = Context::new(node.clone(), rng.clone());
    if services.outbox {
        worker::start(&node, nodenomad_outbox::Recovery { node: node.clone(), rng: rng.clone() }, &rng);
    }
    if services.upkeep {
        worker::start(&node, page_gc::DeletedPages(context.clone()), &rng);
        worker::start(&node, page_gc::PageScan(context.clone()), &rng);
        worker::start(&node, field_expiry::FieldExpiry(context.clone()), &rng);
        worker::start(&node, class_upkeep::Renewal(context.clone()), &rng);
        worker::start(&node, class_upkeep::SizeLimits(context.clone()), &rng);
    }
    if services.views {
        worker::start(&node, views::Views(context.clone()), &rng);
    }
    if services.views || services.backups.is_some() {
        worker::start(&node, owners::Owners(context.clone()), &rng);
    }
    if services.schemas {
        worker::start(&node, schemas::SchemaChanges, &rng);
        worker::start(&node, schemas::Migrations(context.clone()), &rng);
    }
    if services.graphs {
        worker::start(&node, vertex_removal::VertexRemoval(context.clone()), &rng);
    }
    if services.jobs {
        worker::start(&node, data_jobs::DataJobs::new(context.clone()), &rng);
        worker::start(&node, data_jobs::JobCleanup(context.clone()), &rng);
        worker::start(&node, history_cuts::CutRepair(context.clone()), &rng);
        worker::start(&node, feeds::Feeds(context.clone()), &rng);
    }
    if services.health {
        worker::start(&node, health::HealthCheck(context.clone()), &rng);
    }
    if let Some(open) = services.backups {
        let backups = backups::Backups { context, open };
        worker::start(&node, backups::Log(backups.clone()), &rng);
        worker::start(&node, backups::Schedule(backups.clone()), &rng);
        node.until_stopped(backups.serve_probes());
    }
}
