//! Views and backups run with the permissions of their owners.

use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use nodenomad_backup::history_hold::send_backup_request;
use nodenomad_client::{Client, Error};
use nodenomad_model::jobs::work_owner::WORK_OWNERS_SINCE;
use nodenomad_model::metadata::access::Verb;
use nodenomad_model::metadata::backup::{INTERVAL_MIN_MS, LOG_KEEP_MIN_MS};
use nodenomad_model::metadata::system::SystemKey;
use nodenomad_model::reason::Reason;
use nodenomad_model::version::{ClusterVersion, SUPPORTED, VersionRange};
use nodenomad_model::wire::{BackupLog, BackupSchedule, CredentialRecord, WorkOwner};
use nodenomad_net::wire::access_request::Body;
use nodenomad_net::wire::{
    AccessEnforce, AccessRequest, Handover, UserAdd, UserGrant, UserRemove, WorkAssign, admin_request,
    backup_request,
};
use nodenomad_services::Services;
use nodenomad_simulation::{World, for_seeds};
use nodenomad_sql::views::{View, ViewQuery};
use nodenomad_view::observation;
use nodenomad_view::workers::WorkerView;
use serde_json::json;
use tokio::time::sleep;

use crate::backup::repository;
use crate::query::restricted_client;

/// Longer than the interval of a schedule, and than the delay of a stopped task.
const WAIT: Duration = Duration::from_millis(2 * INTERVAL_MIN_MS);

/// Starts a node that enforces permissions. Returns a client that has all of them, and the name of a backup location.
async fn start(world: &World) -> (Client, String) {
    let (repository, _) = repository().await;
    let location = repository.location.name().to_owned();
    let open = Arc::new(move |_| ready(Ok(repository.clone())).boxed());
    world.services.replace(Services { views: true, backups: Some(open), ..Services::default() });
    world.bootstrap().await;
    let root = restricted_client(world, "root", &Verb::ALL.map(|verb| (verb.name(), ""))).await;
    register_credential(world, "root").await;
    (root, location)
}

/// A change of users is refused unless an administrator keeps a credential.
pub async fn register_credential(world: &World, user: &str) {
    let credential = CredentialRecord { id: "00".to_owned(), user: user.to_owned(), ..Default::default() };
    let key = SystemKey::Credential(credential.id.clone());
    world.machine(0).node().requests.metadata.write(&key, &credential, None).await.unwrap();
}

async fn send(client: &Client, body: Body) -> Result<(), Error> {
    client.admin(admin_request::Body::Access(AccessRequest { body: Some(body) })).await.map(drop)
}

fn to(new_owner: &str) -> Option<Handover> {
    Some(Handover { new_owner: new_owner.to_owned() })
}

fn remove_ann(handover: Option<Handover>) -> Body {
    Body::UserRemove(UserRemove { name: "ann".to_owned(), handover })
}

fn assign(user: &str, work: &str) -> Body {
    Body::WorkAssign(WorkAssign { user: user.to_owned(), work: work.to_owned() })
}

/// The warnings of `status`, which must stay healthy.
async fn warnings(root: &Client) -> Vec<String> {
    sleep(WAIT).await;
    let health = observation::health(root).await.unwrap();
    assert!(health.healthy);
    health.workers.iter().filter_map(WorkerView::warning).map(|(text, _)| text).collect()
}

async fn create_view(world: &World) -> View {
    let ann = restricted_client(world, "ann", &[("read", "pay/"), ("read", "v/"), ("write", "v/")]).await;
    let query = ViewQuery::parse("SELECT count(*) FROM 'pay/'").unwrap();
    let view = View::create(&ann, "v", &query, "v/").await.unwrap();
    view.wait_for(&ann, None).await.unwrap();
    view
}

/// Adds a row to the source, and returns whether the view counts it.
async fn follows(world: &World, root: &Client, view: &View) -> bool {
    let before = json!(view.read(root).await.unwrap().rows);
    root.put(format!("pay/{}", world.now_ms()).as_bytes(), "1").await.unwrap();
    sleep(WAIT).await;
    json!(view.read(root).await.unwrap().rows) != before
}

#[test]
fn a_view_runs_only_with_the_permissions_of_its_owner() {
    for_seeds("a_view_runs_only_with_the_permissions_of_its_owner", [1], |world| async move {
        let (root, _) = start(&world).await;
        let view = create_view(&world).await;
        restricted_client(&world, "bob", &[("write", "v/")]).await;
        let (name, role) = ("ann".to_owned(), vec!["ann".to_owned()]);
        let grant = UserGrant { name: name.clone(), add: role.clone(), ..UserGrant::default() };
        let revoke = |handover| {
            Body::UserGrant(UserGrant { name: name.clone(), add: Vec::new(), take: role.clone(), handover })
        };

        let refusal = send(&root, revoke(None)).await.unwrap_err();
        assert_eq!(refusal.reason(), Some(Reason::StopsWork));
        assert!(refusal.cause().to_string().ends_with("view:v"), "{refusal:?}");
        assert!(matches!(send(&root, revoke(to("bob"))).await, Err(Error::Invalid(_))));
        assert!(matches!(send(&root, remove_ann(to("ann"))).await, Err(Error::NotFound(_))));
        assert!(follows(&world, &root, &view).await);

        send(&root, revoke(to(""))).await.unwrap();
        assert!(!follows(&world, &root, &view).await);
        let cause = "its owner ann lacks the permission `read:pay/`";
        assert_eq!(
            warnings(&root).await,
            [format!("view:v needs an owner: it has stopped, because {cause}")]
        );
        assert!(view.status(&root).await.unwrap().error.unwrap().starts_with(cause));
        send(&root, Body::UserGrant(grant)).await.unwrap();
        assert!(warnings(&root).await.is_empty());
        assert_eq!(json!(view.read(&root).await.unwrap().rows), json!([[2]]));

        send(&root, remove_ann(to("root"))).await.unwrap();
        assert!(follows(&world, &root, &view).await && warnings(&root).await.is_empty());
    });
}

#[test]
fn a_stopped_view_can_be_dropped_and_runs_while_permissions_are_not_enforced() {
    for_seeds(
        "a_stopped_view_can_be_dropped_and_runs_while_permissions_are_not_enforced",
        [1],
        |world| async move {
            let (root, _) = start(&world).await;
            let view = create_view(&world).await;
            send(&root, Body::Enforce(AccessEnforce { off: true })).await.unwrap();
            send(&root, remove_ann(None)).await.unwrap();
            assert!(follows(&world, &root, &view).await && warnings(&root).await.is_empty());
            restricted_client(&world, "bob", &[("read", "")]).await;
            assert!(!follows(&world, &root, &view).await);
            view.delete(&root).await.unwrap();
            assert!(warnings(&root).await.is_empty());
        },
    );
}

#[test]
fn backups_stop_when_their_owner_is_removed() {
    for_seeds("backups_stop_when_their_owner_is_removed", [1], |world| async move {
        let (root, place) = start(&world).await;
        let ann = restricted_client(&world, "ann", &[("read", ""), ("config", ""), ("monitor", "")]).await;
        // A client cannot choose the owner.
        let owner = Some(WorkOwner::default());
        let schedule = BackupSchedule {
            place: place.clone(),
            every_ms: INTERVAL_MIN_MS,
            owner: owner.clone(),
            ..Default::default()
        };
        send_backup_request(&ann, backup_request::Body::Schedule(schedule)).await.unwrap();
        let log = BackupLog { place, keep_ms: LOG_KEEP_MIN_MS, owner, ..BackupLog::default() };
        send_backup_request(&ann, backup_request::Body::Log(log)).await.unwrap();
        // Whether the schedule and the log copy a new write, and whether they report a failure.
        let copies = async || {
            let written = root.put(b"k", "v").await.unwrap().0;
            sleep(WAIT).await;
            let backups = world.machine(0).node().view.current().backups.clone();
            let (last, log) = (backups.last.unwrap(), backups.log.unwrap());
            [(last.at > written, last.failed.is_empty()), (log.upto > written, log.failed.is_empty())]
        };
        assert_eq!(copies().await, [(true, true); 2]);

        let refusal = send(&root, remove_ann(None)).await.unwrap_err();
        assert!(refusal.cause().to_string().ends_with("backup-schedule, backup-log"), "{refusal:?}");
        send(&root, remove_ann(to(""))).await.unwrap();
        let namesake = UserAdd { name: "ann".to_owned(), roles: vec!["admin".to_owned()] };
        send(&root, Body::UserAdd(namesake)).await.unwrap();
        assert_eq!(copies().await, [(false, false); 2]);
        assert_eq!(warnings(&root).await.len(), 2);

        send(&root, assign("root", "backup-log")).await.unwrap();
        send(&root, assign("root", "backup-schedule")).await.unwrap();
        assert_eq!(copies().await, [(true, true); 2]);
        assert!(warnings(&root).await.is_empty());
    });
}

#[test]
fn hashes_leave_the_backups_of_an_owner_who_loses_access() {
    for_seeds("hashes_leave_the_backups_of_an_owner_who_loses_access", [1], |world| async move {
        let (root, place) = start(&world).await;
        let ann = restricted_client(&world, "ann", &[("read", ""), ("config", "")]).await;
        let (name, admin) = ("ann".to_owned(), vec!["admin".to_owned()]);
        let grant = UserGrant { name: name.clone(), add: admin.clone(), ..UserGrant::default() };
        send(&root, Body::UserGrant(grant)).await.unwrap();
        let schedule =
            BackupSchedule { place: place.clone(), every_ms: INTERVAL_MIN_MS, ..Default::default() };
        send_backup_request(&ann, backup_request::Body::Schedule(schedule)).await.unwrap();
        let node = world.machine(0).node();
        node.requests.controller.sync_view().await.unwrap();
        assert!(node.requests.controller.may_copy_hashes(&place));
        send(&root, Body::UserGrant(UserGrant { name, take: admin, ..UserGrant::default() })).await.unwrap();
        assert!(!node.requests.controller.may_copy_hashes(&place));
    });
}

#[test]
fn work_from_an_earlier_version_keeps_running_and_needs_an_owner() {
    for_seeds("work_from_an_earlier_version_keeps_running_and_needs_an_owner", [1], |world| async move {
        world.supports.set(VersionRange { highest: ClusterVersion(WORK_OWNERS_SINCE.0 - 1), ..SUPPORTED });
        let (root, _) = start(&world).await;
        let view = create_view(&world).await;
        let machine = world.machine(0);
        assert_eq!(machine.node().requests.controller.views().unwrap()[0].owner, None);
        assert!(send(&root, assign("root", "view:v")).await.is_err());
        assert!(warnings(&root).await.is_empty());

        world.configure(&root, "upgrade_settle_ms", "0").await;
        machine.crash();
        machine.supports.set(SUPPORTED);
        assert!(machine.start().await);
        sleep(WAIT).await;
        send(&root, remove_ann(None)).await.unwrap();
        assert!(follows(&world, &root, &view).await);
        assert_eq!(
            warnings(&root).await,
            ["view:v needs an owner: it has none, so no change of permissions stops it"]
        );
        send(&root, assign("root", "view:v")).await.unwrap();
        assert!(warnings(&root).await.is_empty());
    });
}
