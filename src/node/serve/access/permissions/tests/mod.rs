//! Checks every kind of request against every role.

mod handler;

use bytes::Bytes;
use nodenomad_model::metadata::access::{BUILT_IN, Rule, built_in};
use nodenomad_model::metadata::system::SystemKey;
use nodenomad_model::wire::{
    AccessRecord, Condition, Delete, Get, Increment, Put, ReadSetEntry, Span, UserRecord, Write, condition,
};
use nodenomad_net::wire;
use prost::Message;

use super::*;

fn key(name: &str) -> Bytes {
    Key::from_name(name.as_bytes()).unwrap().to_bytes()
}

fn operation(change: operation::Change) -> Operation {
    Operation { key: key("app/x"), condition: None, change: Some(change) }
}

fn write(operation: Operation) -> request::Body {
    let write = Write { operations: vec![operation], ..Write::default() };
    request::Body::Write(wire::WriteRequest { shard: 1, write: Some(write) })
}

fn admin(body: admin_request::Body) -> request::Body {
    request::Body::Admin(AdminRequest { body: Some(body), on_behalf_of: None })
}

fn access(body: access_request::Body) -> request::Body {
    admin(admin_request::Body::Access(wire::AccessRequest { body: Some(body) }))
}

fn backup(body: backup_request::Body) -> request::Body {
    admin(admin_request::Body::Backup(wire::BackupRequest { body: Some(body) }))
}

fn restore_run(start: &str, end: &str) -> request::Body {
    let restored = Some(Span { start: key(start), end: key(end) });
    backup(backup_request::Body::Run(wire::BackupRunReport { run: None, restored }))
}

fn commit(transaction: Transaction) -> request::Body {
    request::Body::Commit(wire::CommitRequest { transaction: Some(transaction), ..Default::default() })
}

fn enforcement_record() -> (SystemKey, Vec<u8>) {
    (SystemKey::Access, AccessRecord { enforced: true }.encode_to_vec())
}

/// Returns the record of a user with the role `reader`.
fn reader_record(name: &str) -> (SystemKey, Vec<u8>) {
    let record = UserRecord { name: name.to_owned(), roles: vec!["reader".to_owned()], ..Default::default() };
    (SystemKey::User(name.to_owned()), record.encode_to_vec())
}

/// Returns one request of each kind, with its label in the table below.
fn requests() -> Vec<(&'static str, request::Body)> {
    use access_request::Body as Access;
    use admin_request::Body as Admin;
    use backup_request::Body as Backup;
    use request::Body;
    let put = || operation(operation::Change::Put(Put::default()));
    let absent = Some(Condition { kind: Some(condition::Kind::Absent(true)) });
    let range = |start: Bytes, end: Bytes| Body::Range(wire::Range { start, end, ..Default::default() });
    let span = Span { start: key("app/"), end: key("app0") };
    let dependency = ReadSetEntry { what: Some(read_set_entry::What::Span(span)), ..ReadSetEntry::default() };
    let debug = |query| Body::Debug(wire::DebugRequest { query: Some(query) });
    let gateway_certificate = wire::AuthorityRequest { order: AuthorityRequestKind::AuthorityGateway.into() };
    vec![
        ("get", Body::Get(wire::Get { key: key("app/x"), ..Default::default() })),
        (
            "get both",
            Body::Get(wire::Get { key: key("app/x"), more: vec![key("other")], ..Default::default() }),
        ),
        ("get _/", Body::Get(wire::Get { key: key("_/nodes/1"), ..Default::default() })),
        ("range", range(key("app/"), key("app0"))),
        ("range all", range(Key::FIRST_USER.to_bytes(), Bytes::new())),
        ("range _/", range(key("_/nodes/"), key("_/nodes0"))),
        ("range _/ and all", range(Key::FIRST.to_bytes(), Bytes::new())),
        (
            "versions",
            Body::Versions(wire::VersionsRequest { start: key("app/"), end: key("b"), ..Default::default() }),
        ),
        (
            "scan",
            Body::Scan(wire::ScanRequest {
                ranges: vec![wire::ScanRange { start: key("app/"), end: key("b"), ..Default::default() }],
                ..Default::default()
            }),
        ),
        (
            "checksum",
            Body::Checksum(wire::ChecksumRequest { start: key("app/"), end: key("b"), ..Default::default() }),
        ),
        (
            "changes",
            Body::Changes(wire::ChangesRequest {
                start: key("app/"),
                end: key("app0"),
                ..Default::default()
            }),
        ),
        (
            "sizes",
            Body::Sizes(wire::SizesRequest { start: key("app/"), end: key("b"), ..Default::default() }),
        ),
        ("disk use", Body::Sizes(wire::SizesRequest { of_disk: true, ..Default::default() })),
        ("put", write(put())),
        ("delete", write(operation(operation::Change::Delete(Delete {})))),
        ("put if", write(Operation { condition: absent, ..put() })),
        (
            "increment",
            write(operation(operation::Change::Increment(Increment { by: 1, ..Default::default() }))),
        ),
        ("commit of a put", commit(Transaction { then: vec![put()], ..Default::default() })),
        (
            "commit of a get",
            commit(Transaction {
                then: vec![operation(operation::Change::Get(Get {}))],
                ..Default::default()
            }),
        ),
        ("commit that relies", commit(Transaction { relies_on: vec![dependency], ..Default::default() })),
        ("fresh", Body::Fresh(wire::ReadTimestampRequest::default())),
        ("outcome", Body::Outcome(wire::OutcomeRequest::default())),
        ("outcome, why", Body::Outcome(wire::OutcomeRequest { why: true, ..Default::default() })),
        ("map", Body::Map(wire::MapRequest::default())),
        ("status", Body::Status(wire::StatusRequest::default())),
        ("digest", Body::Digest(wire::DigestRequest::default())),
        ("monitor", Body::Monitor(wire::MonitorRequest::default())),
        ("history", Body::History(wire::HistoryRequest::default())),
        ("audit", Body::Audit(wire::AuditRequest::default())),
        ("slow", debug(wire::debug_request::Query::Slow(Default::default()))),
        ("profile", debug(wire::debug_request::Query::Profile(Default::default()))),
        ("clients", debug(wire::debug_request::Query::Clients(true))),
        ("disconnect", debug(wire::debug_request::Query::Disconnect(Default::default()))),
        ("user limit", access(Access::UserLimit(Default::default()))),
        ("token new", admin(Admin::TokenNew(Default::default()))),
        ("token revoke", admin(Admin::TokenRevoke(Default::default()))),
        ("secret rotate", admin(Admin::SecretRotate(Default::default()))),
        ("token list", admin(Admin::TokenList(Default::default()))),
        ("config set", admin(Admin::ConfigSet(Default::default()))),
        ("config set, dry run", admin(Admin::ConfigSet(Default::default()).or_dry_run(true))),
        ("config get", admin(Admin::ConfigGet(Default::default()))),
        ("class change", admin(Admin::ClassChange(Default::default()))),
        (
            "class discard",
            admin(Admin::ClassChange(wire::ClassChange { discard: true, ..Default::default() })),
        ),
        ("class progress", admin(Admin::ClassProgress(Default::default()))),
        ("node order", admin(Admin::NodeOrder(Default::default()))),
        ("node label", admin(Admin::NodeLabel(Default::default()))),
        ("placement get", admin(Admin::PlacementGet(Default::default()))),
        ("meta get", admin(Admin::MetaGet(Default::default()))),
        ("migration begin", admin(Admin::MigrationBegin(Default::default()))),
        ("migration order", admin(Admin::MigrationOrder(Default::default()))),
        ("migration list", admin(Admin::MigrationList(Default::default()))),
        ("plan get", admin(Admin::PlanGet(Default::default()))),
        ("plan apply", admin(Admin::PlanApply(Default::default()))),
        ("plan list", admin(Admin::PlanList(Default::default()))),
        ("plan stop", admin(Admin::PlanStop(Default::default()))),
        ("lead set", admin(Admin::LeadSet(Default::default()))),
        ("why", admin(Admin::WhyGet(Default::default()))),
        ("shard split", admin(Admin::ShardSplit(Default::default()))),
        ("shard merge", admin(Admin::ShardMerge(Default::default()))),
        ("upgrade", admin(Admin::UpgradeOrder(Default::default()))),
        ("script load", admin(Admin::ScriptLoad(Default::default()))),
        ("script flush", admin(Admin::ScriptFlush(Default::default()))),
        ("history hold", backup(Backup::Hold(Default::default()))),
        ("backup done", backup(Backup::Done(Default::default()))),
        (
            "backup schedule",
            backup(Backup::Schedule(BackupSchedule { place: "b".into(), ..Default::default() })),
        ),
        ("backup schedule, off", backup(Backup::Schedule(Default::default()))),
        ("backup log", backup(Backup::Log(BackupLog { place: "b".into(), ..Default::default() }))),
        ("backup log, off", backup(Backup::Log(Default::default()))),
        ("backup logged", backup(Backup::Logged(Default::default()))),
        ("backup run", backup(Backup::Run(Default::default()))),
        ("restore run", restore_run("app/", "app0")),
        ("restore run, no keys", restore_run("app/x", "app/x")),
        ("restoring", backup(Backup::Restoring(Default::default()))),
        ("backups", backup(Backup::Get(Default::default()))),
        ("access list", access(Access::List(Default::default()))),
        ("access why, me", access(Access::Why(Default::default()))),
        (
            "access why, ann",
            access(Access::Why(wire::AccessWhy { user: "ann".into(), ..Default::default() })),
        ),
        ("access enforce", access(Access::Enforce(Default::default()))),
        ("user add", access(Access::UserAdd(Default::default()))),
        ("user remove", access(Access::UserRemove(Default::default()))),
        ("user grant", access(Access::UserGrant(Default::default()))),
        ("work assign", access(Access::WorkAssign(Default::default()))),
        ("login end", access(Access::LoginEnd(Default::default()))),
        ("role put", access(Access::RolePut(Default::default()))),
        ("role remove", access(Access::RoleRemove(Default::default()))),
        ("certificate issue", access(Access::CertificateIssue(Default::default()))),
        ("credential revoke", access(Access::CredentialRevoke(Default::default()))),
        ("user token new", access(Access::UserTokenNew(Default::default()))),
        ("password set", access(Access::PasswordSet(Default::default()))),
        ("access rescue", access(Access::Rescue(Default::default()))),
        ("authority", access(Access::Authority(Default::default()))),
        ("authority, gateway", access(Access::Authority(gateway_certificate))),
    ]
}

fn is_allowed(permissions: &Permissions, body: &request::Body) -> bool {
    let check = &mut |permission: RequiredPermission<'_>| match permission.is_granted_by(permissions) {
        true => Ok(()),
        false => Err(failure(FailureCode::FailureForbidden, permission.denial_message("ann"))),
    };
    required_permissions(body, check).is_ok()
}

/// The expected table restates the rules independently, by hand. A kind of request without a rule does not
/// compile, and a kind that is missing from this test shows as a missing row in the table.
#[test]
fn every_request_against_every_role() {
    let own =
        |rules: &[&str]| rules.iter().map(|rule| Rule::parse(rule.as_bytes()).unwrap()).collect::<Vec<_>>();
    let mut roles: Vec<(&str, Vec<Rule>)> =
        BUILT_IN.iter().map(|(name, _, _)| (*name, built_in(name).unwrap())).collect();
    roles.extend([
        ("app", own(&["read:app/", "write:app/"])),
        ("feeder", own(&["write:app/"])),
        ("other", own(&["read:b/", "write:b/"])),
        ("nobody", Vec::new()),
    ]);
    let permissions: Vec<(&str, Permissions)> =
        roles.iter().map(|(name, rules)| (*name, Permissions::from_rules(rules))).collect();
    let lines = requests().into_iter().map(|(label, body)| {
        let allowed: Vec<&str> = permissions
            .iter()
            .filter(|(_, permissions)| is_allowed(permissions, &body))
            .map(|(name, _)| *name)
            .collect();
        format!(
            "{label}: {}",
            if allowed.len() == permissions.len() { "all".to_owned() } else { allowed.join(" ") }
        )
    });
    let expected = "\
get: admin writer reader backup app
get both: admin writer reader backup
get _/: admin operator backup monitor
range: admin writer reader backup app
range all: admin writer reader backup
range _/: admin operator backup monitor
range _/ and all: admin backup
versions: admin writer reader backup
scan: admin writer reader backup
checksum: admin writer reader backup
changes: admin writer reader backup app
sizes: admin writer reader backup
disk use: admin operator backup monitor
put: admin writer app feeder
delete: admin writer app feeder
put if: admin writer app
increment: admin writer app
commit of a put: admin writer app feeder
commit of a get: admin writer reader backup app
commit that relies: admin writer reader backup app
fresh: all
outcome: all
outcome, why: admin operator backup monitor
map: all
status: admin operator backup monitor
digest: admin operator backup monitor
monitor: admin operator backup monitor
history: admin operator backup monitor
audit: admin
slow: admin operator backup monitor
profile: admin operator
clients: admin operator backup monitor
disconnect: admin operator
user limit: admin operator
token new: admin
token revoke: admin
secret rotate: admin
token list: admin operator backup monitor
config set: admin operator
config set, dry run: admin operator
config get: admin operator backup monitor
class change: admin operator
class discard: admin
class progress: admin operator
node order: admin operator
node label: admin operator
placement get: admin operator backup monitor
meta get: admin operator backup monitor
migration begin: admin operator
migration order: admin operator
migration list: admin operator backup monitor
plan get: admin operator backup monitor
plan apply: admin operator
plan list: admin operator backup monitor
plan stop: admin operator
lead set: admin operator
why: admin operator backup monitor
shard split: admin operator
shard merge: admin operator
upgrade: admin operator
script load: admin operator
script flush: admin operator
history hold: admin writer reader backup
backup done: admin writer reader backup
backup schedule: admin
backup schedule, off: admin operator
backup log: admin
backup log, off: admin operator
backup logged: admin operator
backup run: admin writer reader backup
restore run: admin writer app feeder
restore run, no keys: admin writer app feeder
restoring: admin writer
backups: admin operator backup monitor
access list: admin
access why, me: all
access why, ann: admin
access enforce: admin
user add: admin
user remove: admin
user grant: admin
work assign: admin
login end: admin
role put: admin
role remove: admin
certificate issue: admin
credential revoke: admin
user token new: admin
password set: admin
access rescue: admin
authority: admin
authority, gateway: all";
    assert_eq!(lines.collect::<Vec<_>>().join("\n"), expected);
}

#[test]
fn denial_names_the_user_and_the_missing_permission() {
    let message = |permission: RequiredPermission<'_>| permission.denial_message("ann");
    assert_eq!(message(RequiredPermission::Cluster(Verb::Operate)), "ann may not operate");
    assert_eq!(message(RequiredPermission::Key(Verb::Write, &key("app/x"))), "ann may not write app/x");
    let (start, end) = (key("a\n"), key("b"));
    assert_eq!(
        message(RequiredPermission::Range(Verb::Read, &start, &end)),
        r"ann may not read the keys from `a\n` to `b`"
    );
    assert_eq!(
        message(RequiredPermission::Range(Verb::Read, &start, b"")),
        r"ann may not read the keys from `a\n` on"
    );
    assert_eq!(
        message(RequiredPermission::Range(Verb::Read, Key::FIRST_USER.as_bytes(), b"")),
        "ann may not read all keys"
    );
    assert_eq!(
        RequiredPermission::Range(Verb::Read, &start, &end)
            .request_denial(&request::Body::Range(Default::default()), "ann"),
        "ann may not read all of the requested keys",
        "the end may be a shard's boundary"
    );
}

#[test]
fn system_keys_end_just_before_the_first_user_key() {
    let first_user = Key::FIRST_USER.to_bytes();
    let requires_only = |body: request::Body, expected: RequiredPermission<'_>| {
        let mut checks = 0;
        let check = &mut |permission: RequiredPermission<'_>| {
            assert_eq!(permission, expected);
            checks += 1;
            Ok(())
        };
        required_permissions(&body, check).unwrap();
        assert_eq!(checks, 1);
    };
    let get = wire::Get { key: first_user.clone(), ..Default::default() };
    requires_only(request::Body::Get(get), RequiredPermission::Key(Verb::Read, &first_user));
    let system = wire::Range { start: Key::FIRST.to_bytes(), end: first_user, ..Default::default() };
    requires_only(request::Body::Range(system), RequiredPermission::Cluster(Verb::Monitor));
}

#[test]
fn unknown_and_unnamed_users_are_permitted_only_while_permissions_are_not_enforced() {
    let key = key("app/x");
    let is_allowed_to_read = |directory: &Directory| {
        [Some("ann"), Some("bob"), None]
            .map(|user| is_permitted(directory, user, RequiredPermission::Key(Verb::Read, &key)))
    };
    let mut directory = Directory::default();
    assert_eq!(is_allowed_to_read(&directory), [true, true, true]);
    for (name, value) in [reader_record("ann"), enforcement_record()] {
        directory.set(&name, Some(&value)).unwrap();
    }
    assert_eq!(is_allowed_to_read(&directory), [true, false, false]);
}

#[test]
fn only_a_read_permission_converts_to_a_write_permission() {
    use RequiredPermission::{Cluster, Key, Range};
    assert_eq!(Key(Verb::Read, b"a").as_write(), Some(Key(Verb::Write, b"a")));
    assert_eq!(Range(Verb::Read, b"a", b"b").as_write(), Some(Range(Verb::Write, b"a", b"b")));
    assert_eq!(Key(Verb::Write, b"a").as_write(), None);
    assert_eq!(Cluster(Verb::Monitor).as_write(), None);
}
