//! Users, roles, credentials and settings in backups.

use nodenomad_backup::history_hold::send_backup_request;
use nodenomad_backup::log::point::RestorePoint;
use nodenomad_backup::log::segment::LogStore;
use nodenomad_backup::log::write::LogWriter;
use nodenomad_backup::restore::{RestoreOptions, RestoreOutcome};
use nodenomad_client::Error;
use nodenomad_model::metadata::access::directory::password_id;
use nodenomad_model::metadata::access::rate_limit::USER_LIMITS_SINCE;
use nodenomad_model::metadata::access::{ROLES_MAX, USERS_MAX, Verb};
use nodenomad_model::metadata::backup::INTERVAL_MAX_MS;
use nodenomad_model::metadata::system::SystemKey;
use nodenomad_model::version::{ClusterVersion, SUPPORTED, VersionRange};
use nodenomad_model::wire::{
    BackupSchedule, CredentialKind, CredentialRecord, RoleRecord, RuleRecord, UserLimit, UserRecord,
};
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

/// A row of a catalog.
type Record = (SystemKey, Vec<u8>);

fn user_record(name: String, limit: Option<UserLimit>) -> Record {
    (SystemKey::User(name.clone()), UserRecord { name, limit, ..UserRecord::default() }.encode_to_vec())
}

fn limited_ann(expires_at_ms: Option<u64>) -> Vec<Record> {
    vec![user_record("ann".to_owned(), Some(UserLimit { requests_per_s: 7, expires_at_ms }))]
}

/// Makes a backup of the key `a/1`, and deletes the key.
async fn save_and_delete(root: &Client) -> Saved {
    root.put(b"a/1", "v").await.unwrap();
    let saved = Saved::new(root, &repository().await.0).await;
    root.delete(b"a/1").await.unwrap();
    saved
}

/// Restores the backup as if it also had `records`.
async fn restore_with(saved: &Saved, records: Vec<Record>) -> Result<RestoreOutcome, BackupError> {
    let mut saved = saved.clone();
    let rows = records.into_iter().map(|(name, record)| (name.key(), Bytes::from(record)));
    saved.manifest.catalog.as_mut().unwrap().rows.extend(rows);
    restore(&saved).await
}

async fn assert_refused(saved: &Saved, records: Vec<Record>, cause: &str) {
    let refused = restore_with(saved, records).await;
    let Err(BackupError::Cluster(error)) = &refused else { panic!("{cause}: {refused:?}") };
    assert!(error.cause().to_string().contains(cause), "{cause}: {error:?}");
    assert!(saved.client.get(b"a/1").await.unwrap().is_none(), "{cause}: a key was restored");
}

#[test]
fn a_limit_below_its_cluster_version_is_refused_before_the_first_write() {
    for_seeds(
        "a_limit_below_its_cluster_version_is_refused_before_the_first_write",
        [1],
        |world| async move {
            world
                .supports
                .set(VersionRange { highest: ClusterVersion(USER_LIMITS_SINCE.0 - 1), ..SUPPORTED });
            let saved = save_and_delete(&start(&world).await).await;
            assert_refused(&saved, limited_ann(None), "the rate limit of ann requires cluster version 6")
                .await;

            // A limit with an expiry time is not restored, so it needs no version.
            restore_with(&saved, limited_ann(Some(u64::MAX))).await.unwrap();
            assert_eq!(world.machine(0).node().view.current().access.user("ann").unwrap().record.limit, None);
        },
    );
}

#[test]
fn users_that_cannot_be_added_are_refused_before_the_first_write() {
    for_seeds("users_that_cannot_be_added_are_refused_before_the_first_write", [1], |world| async move {
        let saved = save_and_delete(&start(&world).await).await;
        let verbs = ["read", "write", "config", "monitor", "access"].map(|verb| (verb, ""));
        let loader = Saved { client: restricted_client(&world, "loader", &verbs).await, ..saved.clone() };
        assert_refused(&loader, limited_ann(None), "operate").await;

        let users = (0..USERS_MAX).map(|n| user_record(format!("user{n}"), None));
        assert_refused(&saved, users.collect(), "would have more than").await;
        let roles = (0..ROLES_MAX).map(|n| format!("role{n}")).map(|name| {
            (SystemKey::Role(name.clone()), RoleRecord { name, ..RoleRecord::default() }.encode_to_vec())
        });
        assert_refused(&saved, roles.collect(), "would have more than").await;

        let token = add_credential(&world, "root", "aa", CredentialKind::CredentialToken).await;
        let token = CredentialRecord { user: "ann".to_owned(), ..token }.encode_to_vec();
        let records =
            vec![user_record("ann".to_owned(), None), (SystemKey::Credential("aa".to_owned()), token)];
        assert_refused(&saved, records, "the credential aa now belongs to another user").await;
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
