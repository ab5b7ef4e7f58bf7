//! Users, roles, credentials and settings in backups.

use nodenomad_backup::history_hold::send_backup_request;
use nodenomad_backup::log::point::RestorePoint;
use nodenomad_backup::log::segment::LogStore;
use nodenomad_backup::log::write::LogWriter;
use nodenomad_backup::restore::{RestoreOptions, RestoreOutcome};
use nodenomad_client::Error;
use nodenomad_model::metadata::access::Verb;
use nodenomad_model::metadata::access::directory::password_id;
use nodenomad_model::metadata::backup::INTERVAL_MAX_MS;
use nodenomad_model::metadata::system::SystemKey;
use nodenomad_model::wire::{BackupSchedule, CredentialKind, CredentialRecord, RoleRecord, RuleRecord};
use nodenomad_net::identity::password::PasswordHash;
use nodenomad_net::wire::access_request::Body;
use nodenomad_net::wire::{AccessRequest, RolePut, RoleRemove, UserLimitSet, UserRemove};
use nodenomad_node::meta::metadata::MetadataBatch;
use prost::Message;

use super::restores::Saved;
use super::*;
use crate::query::restricted_client;

const WITH_ALL: RestoreOptions = RestoreOptions {
    replace_definitions: false,
    freeze: nodenomad_backup::restore::Freeze::IfEmpty,
    users: true,
    settings: true,
    on_conflict: nodenomad_model::jobs::data_job::OnConflict::Unspecified,
    changed_after: nodenomad_model::clock::time::Timestamp::ZERO,
};

/// Stores a credential directly, because a simulated cluster has no certificate authority and so issues none.
async fn add_credential(world: &World, user: &str, id: &str, kind: CredentialKind) -> CredentialRecord {
    let record = CredentialRecord {
        id: id.to_owned(),
        user: user.to_owned(),
        kind: kind.into(),
        hash: Bytes::from(vec![7; 32]),
        password: PasswordHash::dummy().to_text(),
        ..CredentialRecord::default()
    };
    let node = world.machine(0).node();
    let key = SystemKey::Credential(id.to_owned());
    node.requests
        .metadata
        .commit(MetadataBatch::default().put(&key, record.encode_to_vec(), None))
        .await
        .unwrap();
    node.requests.controller.sync_view().await.unwrap();
    record
}

/// Starts a node that enforces permissions, and returns a client that has all of them.
async fn start(world: &World) -> Client {
    world.bootstrap().await;
    let root = restricted_client(world, "root", &Verb::ALL.map(|verb| (verb.name(), ""))).await;
    add_credential(world, "root", "00", CredentialKind::CredentialToken).await;
    root
}

async fn send(client: &Client, body: Body) {
    client.admin(admin_request::Body::Access(AccessRequest { body: Some(body) })).await.unwrap();
}

/// Whether a backup has the users, and the IDs of its credentials.
fn contents(saved: &Saved) -> (bool, Vec<String>) {
    let catalog = saved.manifest.catalog.as_ref().unwrap();
    let ids = catalog.rows.keys().filter_map(|key| match SystemKey::parse(key) {
        Some(SystemKey::Credential(id)) => Some(id),
        _ => None,
    });
    (catalog.has_users, ids.collect())
}

async fn restore(saved: &Saved) -> Result<RestoreOutcome, BackupError> {
    saved.run(RestoreJob { overwrite: true, ..saved.job("a/", "a/") }, WITH_ALL).await
}

#[test]
fn hashes_enter_only_encrypted_backups_of_users_with_access() {
    for_seeds("hashes_enter_only_encrypted_backups_of_users_with_access", [1], |world| async move {
        let root = start(&world).await;
        add_credential(&world, "root", "11", CredentialKind::CredentialKey).await;
        let operator =
            restricted_client(&world, "operator2", &[("read", ""), ("monitor", ""), ("config", "")]).await;
        let reader = restricted_client(&world, "reader2", &[("read", "")]).await;
        let (encrypted, _disk) = repository().await;
        let location = Location::on_disk(Arc::new(SimDisk::new()), EXEC);
        let plain = Repository::create(location, None, Secrets::Simulated(world.rng.fork())).await.unwrap();

        assert_eq!(contents(&Saved::new(&root, &encrypted).await), (true, vec!["00".to_owned()]));
        assert_eq!(contents(&Saved::new(&root, &plain).await), (true, Vec::new()));
        assert_eq!(contents(&Saved::new(&operator, &encrypted).await), (true, Vec::new()));
        let without_users = Saved::new(&reader, &encrypted).await;
        assert_eq!(contents(&without_users), (false, Vec::new()));
        let refused = restore(&Saved { client: root.clone(), ..without_users }).await;
        assert!(matches!(refused, Err(BackupError::Cluster(Error::Invalid(_)))), "{refused:?}");

        // A member makes the scheduled backups, with the permission of the user who has set the schedule.
        let node = world.machine(0).node();
        for (client, is_allowed) in [(&root, true), (&operator, false)] {
            let schedule = BackupSchedule {
                place: "here".to_owned(),
                every_ms: INTERVAL_MAX_MS,
                ..BackupSchedule::default()
            };
            send_backup_request(client, backup_request::Body::Schedule(schedule)).await.unwrap();
            node.requests.controller.sync_view().await.unwrap();
            let may_copy =
                ["here", "elsewhere"].map(|location| node.requests.controller.may_copy_hashes(location));
            assert_eq!(may_copy, [is_allowed, false]);
        }
    });
}

#[test]
fn users_and_settings_return_on_request() {
    for_seeds("users_and_settings_return_on_request", [1], |world| async move {
        let root = start(&world).await;
        let loader =
            restricted_client(&world, "loader", &[("read", ""), ("write", ""), ("config", "")]).await;
        restricted_client(&world, "ann", &[("read", "a/")]).await;
        let token = add_credential(&world, "ann", "aa", CredentialKind::CredentialToken).await;
        let password =
            add_credential(&world, "ann", &password_id("ann"), CredentialKind::CredentialPassword).await;
        root.put(b"a/1", "v").await.unwrap();
        let limit = UserLimitSet { user: "ann".to_owned(), requests_per_s: 7, duration_ms: 0 };
        send(&root, Body::UserLimit(limit)).await;
        world.configure(&root, "slow_ms", "123").await;
        let saved = Saved::new(&root, &repository().await.0).await;
        let view = || world.machine(0).node().view.current();
        let rights = view().access.user("ann").unwrap().rights.clone();

        world.configure(&root, "slow_ms", "456").await;
        send(&root, Body::UserRemove(UserRemove { name: "ann".to_owned(), handover: None })).await;
        let rules = vec![RuleRecord { verb: "write".to_owned(), prefix: Bytes::new() }];
        let role = Some(RoleRecord { name: "ann".to_owned(), rules, ..RoleRecord::default() });
        send(&root, Body::RolePut(RolePut { role, replace: true, handover: None })).await;
        let refused = restore(&saved).await;
        assert!(matches!(refused, Err(BackupError::Cluster(Error::Invalid(_)))), "another role: {refused:?}");
        send(&root, Body::RoleRemove(RoleRemove { name: "ann".to_owned() })).await;
        let refused = restore(&Saved { client: loader, ..saved.clone() }).await;
        assert!(matches!(refused, Err(BackupError::Cluster(Error::Forbidden(_)))), "no access: {refused:?}");
        saved.run(saved.job("a/", "b/"), RestoreOptions::default()).await.unwrap();
        assert!(view().access.user("ann").is_none() && view().settings.slow_ms == 456);

        let outcome = restore(&saved).await.unwrap();
        assert!(outcome.warnings[0].contains("revoked later"), "{outcome:?}");
        let restored = view();
        assert!(restored.access.is_enforced() && restored.settings.slow_ms == 123);
        assert_eq!(restored.access.user("ann").unwrap().rights, rights);
        assert_eq!(restored.access.rate_limit("ann", || 0).unwrap().requests_per_s, 7);
        for credential in [token, password] {
            assert_eq!(restored.access.credential(&credential.id), Some(&credential));
        }
        assert_eq!(restore(&saved).await.unwrap().warnings, [""; 0], "a second run adds no user");
    });
}

#[test]
fn a_weaker_backup_does_not_weaken_the_log() {
    for_seeds("a_weaker_backup_does_not_weaken_the_log", [1], |world| async move {
        let root = start(&world).await;
        let operator = restricted_client(&world, "operator2", &[("read", ""), ("monitor", "")]).await;
        let (repository, _disk) = repository().await;
        let cluster = Saved::new(&root, &repository).await.manifest.cluster;
        let log = LogStore::new(&repository, &cluster);
        let writer = LogWriter { client: root.clone(), log, exec: EXEC, keep_ms: 3_600_000 };
        tokio::time::timeout(Duration::from_secs(2), writer.run()).await.unwrap_err();
        add_credential(&world, "root", "11", CredentialKind::CredentialToken).await;
        let weak = Saved::new(&operator, &repository).await.manifest;
        let at = root.put(b"k", "v").await.unwrap();
        tokio::time::timeout(Duration::from_secs(5), writer.run()).await.unwrap_err();
        let newest = repository.list_complete(&cluster).await.unwrap().pop().unwrap();
        let own = repository.read_manifest(&newest).await.unwrap();
        assert!(!own.manual, "the log makes a backup of its own");

        // Release 0.3.0 stores no catalog.
        for manifest in [weak.clone(), Manifest { catalog: None, ..weak }] {
            let point = RestorePoint::resolve(&repository, manifest, Some(at)).await.unwrap();
            let mut changes = overlay(SORT_BUFFER_BYTES);
            changes.read(&repository, &point, &KeyRange::user(), |_| ()).await.unwrap();
            assert!(changes.catalog(&point.manifest).is_some());
            assert_eq!(changes.accounts(&repository, &point.manifest).await.unwrap(), own.catalog);
        }
    });
}
