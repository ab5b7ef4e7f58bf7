//! Authorization of client requests. Each request is checked once, before anything is proposed, by the node
//! that received it and against that node's copy of the cluster metadata.
//!
//! The caller is the identity that the connection authenticated: a member, a named user, or an
//! unauthenticated peer. That identity accompanies each request. [`nodenomad_net::kind`] has already checked
//! that this kind of caller can make this kind of call. A member is allowed every request, because it already
//! holds all data. For a user's request, [`required_permissions`] lists the permissions that it needs, and
//! [`nodenomad_model::metadata::access`] decides whether the user has them.
//!
//! No user has a permission for hidden keys, even while permissions are not enforced. Index entries are an exception:
//! reading them is like reading all rows of their schema, and deleting them is a change of the configuration. So
//! are the rows of functions ([`crate::serve::data::function_rows`]), and a feed's consumers can use its position row.
//!
//! Empty metadata enforces nothing, and old metadata has revoked permissions. While its metadata is history
//! ([`ClusterMetadata::is_history`]), a node therefore sends users to another node. It cannot recognize an
//! administrator either, so it returns its own diagnostics to every user. An insecure cluster authenticates no user, and
//! is exempt.
//!
//! ## Invariants and what guards each
//!
//! - A node whose metadata is history serves users only its map and its diagnostics: guarded by
//!   `node::serve::access::permissions::tests::handler::node_without_metadata_serves_users_only_diagnostics`,
//!   `cluster::replay::node_without_its_metadata_serves_no_user_until_it_has_replayed_it`.

use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_model::data::materialized::target_of_progress;
use nodenomad_model::jobs::data_job::JobClaim;
use nodenomad_model::jobs::named_feed::position_slot;
use nodenomad_model::metadata::access::{Directory, Permissions, Verb};
use nodenomad_model::metadata::class::{Class, PrefixClass};
use nodenomad_model::metadata::map::NodeState;
use nodenomad_model::reason::{FEED_BROKEN, FEED_GONE, REMOVED, fill};
use nodenomad_model::wire::{
    BackupLog, BackupSchedule, FenceMark, Operation, Owner, Transaction, operation, read_set_entry,
};
use nodenomad_net::transport::Peer;
use nodenomad_net::wire::{
    AdminRequest, AuthorityRequestKind, BackupRunReport, ClassChange, Failure, FailureCode, OutboxRequest,
    PasswordSet, Secret, TurnTicket, ViewRequest, access_request, admin_request, backup_request,
    debug_request, request, schema_request, view_request,
};
use nodenomad_schema::index;

use crate::metadata_view::ClusterMetadata;
use crate::serve::NodeRequestHandler;
use crate::serve::data::function_rows::{is_function_row, is_source_range};
use crate::serve::failures::{failure, forbidden, invalid, replaying};

/// A permission that a request requires. Keys are in their stored form.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RequiredPermission<'a> {
    Cluster(Verb),
    Key(Verb, &'a [u8]),
    /// A key range, from the first key (inclusive) to the second (exclusive). An empty second key means that
    /// the range is unbounded.
    Range(Verb, &'a [u8], &'a [u8]),
}

impl NodeRequestHandler {
    /// Checks whether a client's request is allowed.
    pub(crate) fn check_request(&self, caller: &Peer, body: &request::Body) -> Result<(), Failure> {
        if self.handshake.is_expelled() {
            // This failure code makes the client try another node.
            return Err(failure(
                FailureCode::FailureNotLeader,
                "this node is no longer allowed to take part in the cluster",
            ));
        }
        if let Some(reason) = self.outdated.get() {
            return Err(failure(FailureCode::FailureNotLeader, reason));
        }
        self.check_formation(body)?;
        if !matches!(caller, Peer::Node(_))
            && matches!(body, request::Body::Admin(AdminRequest { on_behalf_of: Some(_), .. }))
        {
            return Err(forbidden("only a member can make a request on behalf of a user"));
        }
        if !matches!(caller, Peer::Node(_))
            && matches!(claimed_owner(body), Some(Owner::Outbox | Owner::View))
        {
            return Err(forbidden("only a member can write for an outbox or a view"));
        }
        if let Some(claim) = fence_mark(body).and_then(|mark| JobClaim::from_mark(mark.since)) {
            self.check_job_claim(caller, claim)?;
        }
        match caller {
            Peer::Node(_) if self.has_left(caller) => Err(forbidden(fill(REMOVED, &[caller]))),
            Peer::Node(_) => Ok(()),
            Peer::Stranger => required_permissions(body, &mut |permission| match permission.is_hidden() {
                true => check_feed_position(&self.view.current(), None, permission)
                    .unwrap_or_else(|| Err(forbidden(permission.denial_message("nobody")))),
                false => Ok(()),
            }),
            Peer::Client(name) => self.check_user_request(name, body),
        }
    }

    fn check_user_request(&self, name: &str, body: &request::Body) -> Result<(), Failure> {
        let cluster = self.view.current();
        if self.lacks_permissions(&cluster) && !is_diagnostic(body) {
            return Err(replaying());
        }
        // The current password takes the place of the permission. `NodeRequestHandler::serve_admin` verifies
        // it.
        if let request::Body::Admin(admin) = body
            && password_change(admin).is_some_and(|(set, _)| set.user == name)
        {
            return Ok(());
        }
        let access = &cluster.access;
        required_permissions(body, &mut |permission| match is_permitted(access, Some(name), permission) {
            true => Ok(()),
            false => check_feed_position(&cluster, Some(name), permission)
                .unwrap_or_else(|| Err(forbidden(permission.request_denial(body, name)))),
        })
    }

    /// Whether a snapshot is too old to authorize users.
    pub(crate) fn lacks_permissions(&self, cluster: &ClusterMetadata) -> bool {
        cluster.is_history && !self.join_handler.insecure
    }

    /// Whether this node cannot authorize users yet. Once false, it stays false.
    pub fn is_replaying(&self) -> bool {
        self.metadata_caught_up.get().is_none() && self.lacks_permissions(&self.view.current())
    }

    /// Returns true for a former member whose replicas no shard depends on any more. Its certificate is still
    /// valid.
    pub(crate) fn is_released(&self, caller: &Peer) -> bool {
        matches!(caller, Peer::Node(node) if self.view.current().is_released(*node))
    }

    fn has_left(&self, caller: &Peer) -> bool {
        let Peer::Node(node) = caller else { return false };
        self.view.current().map.node(*node).is_some_and(|node| node.state == NodeState::Left)
    }
}

/// Whether an operator needs the request to find out why a node is stuck. Such a request changes nothing, returns no
/// value, and needs at most `monitor`.
fn is_diagnostic(body: &request::Body) -> bool {
    match body {
        request::Body::Map(_) | request::Body::Status(_) | request::Body::History(_) => true,
        request::Body::Debug(req) => {
            matches!(req.query, Some(debug_request::Query::Slow(_) | debug_request::Query::Clients(_)))
        }
        _ => false,
    }
}

/// If the request sets a password and includes the current one, returns the request and that current
/// password.
pub(crate) fn password_change(admin: &AdminRequest) -> Option<(&PasswordSet, &Secret)> {
    let Some(admin_request::Body::Access(access)) = &admin.body else { return None };
    let Some(access_request::Body::PasswordSet(set)) = &access.body else { return None };
    Some((set, set.current.as_ref()?))
}

/// Whether a user has a permission, or permissions are not enforced.
pub(crate) fn is_permitted(
    access: &Directory,
    user: Option<&str>,
    permission: RequiredPermission<'_>,
) -> bool {
    if permission.is_hidden() {
        return false;
    }
    !access.is_enforced()
        || user.and_then(|name| access.user(name)).is_some_and(|user| permission.is_granted_by(&user.rights))
}

/// Decides a permission for the position row of a feed. Returns `None` for any other permission.
pub(crate) fn check_feed_position(
    cluster: &ClusterMetadata,
    user: Option<&str>,
    permission: RequiredPermission<'_>,
) -> Option<Result<(), Failure>> {
    let RequiredPermission::Key(_, key) = permission else { return None };
    let (slot, access, user) = (position_slot(key)?, &cluster.access, Some(user.unwrap_or_default()));
    let found = cluster.feeds.values().find(|feed| feed.slot == slot && feed.is_visible_to(access, user));
    let Some(feed) = found else { return Some(Err(invalid(FEED_GONE))) };
    Some(match feed.obstacle(access) {
        _ if !feed.broken.is_empty() => Err(invalid(fill(FEED_BROKEN, &[&feed.name, &feed.broken]))),
        Some(obstacle) => Err(forbidden(format!("the feed {} is paused, because {obstacle}", feed.name))),
        None => feed.check_consumer(access, user).map_err(forbidden),
    })
}

impl<'a> RequiredPermission<'a> {
    /// For a permission to read keys, the permission to write them.
    pub(crate) fn as_write(self) -> Option<RequiredPermission<'a>> {
        match self {
            RequiredPermission::Key(Verb::Read, key) => Some(RequiredPermission::Key(Verb::Write, key)),
            RequiredPermission::Range(Verb::Read, start, end) => {
                Some(RequiredPermission::Range(Verb::Write, start, end))
            }
            _ => None,
        }
    }

    /// Whether the key, or the start of the range, is hidden. The handlers end all other ranges before the
    /// hidden keyspace.
    fn is_hidden(self) -> bool {
        match self {
            RequiredPermission::Cluster(_) => false,
            RequiredPermission::Key(_, key) | RequiredPermission::Range(_, key, _) => {
                Key::is_hidden_bytes(key)
            }
        }
    }

    pub fn is_granted_by(self, permissions: &Permissions) -> bool {
        match self {
            RequiredPermission::Cluster(verb) => permissions.allows(verb),
            RequiredPermission::Key(verb, key) => permissions.allows_key(verb, key),
            RequiredPermission::Range(verb, start, end) => permissions.allows_range(verb, start, end),
        }
    }

    /// Like [`RequiredPermission::denial_message`], for a permission that `body` requires. Only an admin request has the
    /// range that the user named. Any other has the part of it in one shard, so its bounds are not quoted.
    pub(crate) fn request_denial(self, body: &request::Body, name: &str) -> String {
        match self {
            RequiredPermission::Range(verb, ..)
                if !matches!(body, request::Body::Admin(_)) && !self.is_hidden() =>
            {
                format!("{name} may not {verb} all of the requested keys")
            }
            _ => self.denial_message(name),
        }
    }

    /// Returns the error message for a user who lacks this permission.
    pub(crate) fn denial_message(self, name: &str) -> String {
        // Skip the keyspace prefix byte.
        let named = |key: &[u8]| key.get(1..).unwrap_or_default().escape_ascii().to_string();
        let (verb, what) = match self {
            RequiredPermission::Cluster(verb) => (verb, String::new()),
            RequiredPermission::Key(verb, _) | RequiredPermission::Range(verb, ..) if self.is_hidden() => {
                (verb, " keys of the hidden keyspace".to_owned())
            }
            RequiredPermission::Range(verb, start, b"") if start == Key::FIRST_USER.as_bytes() => {
                (verb, " all keys".to_owned())
            }
            RequiredPermission::Key(verb, key) => (verb, format!(" {}", named(key))),
            RequiredPermission::Range(verb, start, b"") => {
                (verb, format!(" the keys from `{}` on", named(start)))
            }
            RequiredPermission::Range(verb, start, end) => {
                (verb, format!(" the keys from `{}` to `{}`", named(start), named(end)))
            }
        };
        format!("{name} may not {verb}{what}")
    }
}

/// A callback that is called for each permission that a request requires. An error stops the iteration.
pub(crate) type PermissionCheck<'a> = dyn FnMut(RequiredPermission<'_>) -> Result<(), Failure> + 'a;

/// Calls `check` with each permission that a request requires. A request needs no permission if it touches no
/// keys and reveals nothing about the cluster except routing information.
pub fn required_permissions(body: &request::Body, check: &mut PermissionCheck<'_>) -> Result<(), Failure> {
    use request::Body;
    if claimed_owner(body) == Some(Owner::Indexer) {
        check(RequiredPermission::Cluster(Verb::Config))?;
    }
    let check: &mut PermissionCheck<'_> = &mut |permission| match permission {
        RequiredPermission::Key(verb, key)
            if is_function_row(key) && matches!(body, Body::Get(_) | Body::Fresh(_) | Body::Commit(_)) =>
        {
            function_permissions(verb, check)
        }
        RequiredPermission::Range(Verb::Read, start, end)
            if is_source_range(start, end) && matches!(body, Body::Range(_) | Body::Versions(_)) =>
        {
            function_permissions(Verb::Read, check)
        }
        _ => check_through_index(permission, check),
    };
    match body {
        // The progress of a view is the only hidden row that users can read.
        Body::Get(get) if get.more.is_empty() && Key::is_hidden_bytes(&get.key) => {
            let target = target_of_progress(&get.key);
            key_read_permission(target.as_ref().map_or(&get.key[..], Key::as_bytes), check)
        }
        Body::Get(get) => {
            key_read_permission(&get.key, check)?;
            get.more.iter().try_for_each(|key| key_read_permission(key, check))
        }
        Body::Range(range) => range_read_permission(&range.start, &range.end, check),
        Body::Changes(req) => range_read_permission(&req.start, &req.end, check),
        Body::Versions(req) => range_read_permission(&req.start, &req.end, check),
        Body::Scan(req) => {
            req.ranges.iter().try_for_each(|it| range_read_permission(&it.start, &it.end, check))
        }
        Body::Checksum(req) => range_read_permission(&req.start, &req.end, check),
        Body::Sizes(req) if req.of_disk => check(RequiredPermission::Cluster(Verb::Monitor)),
        Body::Sizes(req) => range_read_permission(&req.start, &req.end, check),
        Body::Write(write) => {
            let operations = write.write.iter().flat_map(|write| &write.operations);
            operation_permissions(operations, check)
        }
        Body::Memory(req) => operation_permissions(&req.operations, check),
        Body::Tier(req) => {
            check(RequiredPermission::Cluster(Verb::Config))?;
            if req.discard {
                check(RequiredPermission::Range(Verb::Write, &req.start, &req.end))
            } else {
                Ok(())
            }
        }
        Body::Commit(commit) => {
            commit.transaction.as_ref().map_or(Ok(()), |txn| transaction_permissions(txn, check))
        }
        Body::Turn(req) => req.ticket.as_ref().map_or(Ok(()), |ticket| turn_permissions(ticket, check)),
        Body::Outbox(req) => outbox_permissions(req, check),
        Body::Outcome(req) if req.why => check(RequiredPermission::Cluster(Verb::Monitor)),
        Body::Fresh(req) => {
            let mut hidden = req.over.iter().filter(|span| Key::is_hidden_bytes(&span.start));
            hidden.try_for_each(|span| match span.end.strip_suffix(&[0]) == Some(&span.start[..]) {
                true => check(RequiredPermission::Key(Verb::Read, &span.start)),
                false => check(RequiredPermission::Range(Verb::Read, &span.start, &span.end)),
            })
        }
        Body::Map(_) | Body::Outcome(_) => Ok(()),
        Body::Status(_) | Body::Digest(_) | Body::Monitor(_) | Body::History(_) => {
            check(RequiredPermission::Cluster(Verb::Monitor))
        }
        Body::Audit(_) => check(RequiredPermission::Cluster(Verb::Access)),
        Body::Debug(req) => check(RequiredPermission::Cluster(match req.query {
            Some(debug_request::Query::Profile(_) | debug_request::Query::Disconnect(_)) => Verb::Operate,
            Some(debug_request::Query::Slow(_) | debug_request::Query::Clients(_)) | None => Verb::Monitor,
        })),
        Body::Admin(admin) => admin_permissions(admin, check),
    }
}

/// The outbox also checks the permission for the key of each dead letter.
fn outbox_permissions(request: &OutboxRequest, check: &mut PermissionCheck<'_>) -> Result<(), Failure> {
    use nodenomad_net::wire::available_write::Change;
    use nodenomad_net::wire::outbox_request::Body;
    let verb = match &request.body {
        None => return Ok(()),
        Some(Body::Accept(accept)) => {
            return accept.writes.iter().try_for_each(|write| {
                check(RequiredPermission::Key(Verb::Write, &write.key))?;
                match write.change {
                    // The response contains the new value.
                    Some(Change::Increment(_) | Change::Reset(_) | Change::MapIncrement(_)) => {
                        key_read_permission(&write.key, check)
                    }
                    _ => Ok(()),
                }
            });
        }
        Some(Body::Read(key)) => return key_read_permission(key, check),
        // A copy names the users of its writes, so it needs the permission that only members have.
        Some(Body::Copy(_)) => {
            return check(RequiredPermission::Key(Verb::Write, Key::FIRST_HIDDEN.as_bytes()));
        }
        Some(Body::Lanes(_) | Body::DeadLetters(_) | Body::FunctionGet(_)) => Verb::Monitor,
        Some(Body::Apply(_) | Body::Discard(_) | Body::Skip(_)) => Verb::Operate,
        Some(Body::FunctionSet(_)) => Verb::Config,
    };
    check(RequiredPermission::Cluster(verb))
}

/// Checks the permissions that allow reading or writing the rows of Redis functions.
fn function_permissions(verb: Verb, check: &mut PermissionCheck<'_>) -> Result<(), Failure> {
    check(RequiredPermission::Range(Verb::Read, Key::FIRST_USER.as_bytes(), b""))?;
    if verb != Verb::Read {
        check(RequiredPermission::Range(Verb::Write, Key::FIRST_USER.as_bytes(), b""))?;
        check(RequiredPermission::Cluster(Verb::Config))?;
    }
    Ok(())
}

/// Checks a permission. One for index entries is replaced by the permission that grants it.
fn check_through_index(
    permission: RequiredPermission<'_>,
    check: &mut PermissionCheck<'_>,
) -> Result<(), Failure> {
    let (verb, rows) = match permission {
        RequiredPermission::Key(verb, key) => (verb, index::described_rows(key, key)),
        RequiredPermission::Range(verb, start, end) => (verb, index::described_rows(start, end)),
        RequiredPermission::Cluster(verb) => (verb, None),
    };
    match (verb, rows) {
        (Verb::Read, Some(rows)) => {
            check(RequiredPermission::Range(verb, rows.start.as_bytes(), &rows.end_to_wire()))
        }
        (_, Some(_)) => check(RequiredPermission::Cluster(Verb::Config)),
        (_, None) => check(permission),
    }
}

/// Returns the component on whose behalf a write or a commit claims to be made.
fn claimed_owner(body: &request::Body) -> Option<Owner> {
    fence_mark(body).map(FenceMark::owner)
}

fn fence_mark(body: &request::Body) -> Option<&FenceMark> {
    match body {
        request::Body::Write(request) => request.write.as_ref()?.fence.as_deref(),
        request::Body::Commit(request) => request.transaction.as_ref()?.fence.as_deref(),
        _ => None,
    }
}

fn admin_permissions(admin: &AdminRequest, check: &mut PermissionCheck<'_>) -> Result<(), Failure> {
    use admin_request::Body;
    // The request is either unknown, or has its permission in `request_rules`.
    let Some(body) = &admin.body else { return Ok(()) };
    let verb = match body {
        Body::DryRun(change) => return admin_permissions(change, check),
        // Admitting a node gives that node access to everything.
        Body::TokenNew(_) | Body::TokenRevoke(_) | Body::SecretRotate(_) => Verb::Access,
        Body::ConfigSet(_) | Body::ClassProgress(_) => Verb::Config,
        Body::ClassChange(change) => {
            class_deletion_permission(change, check)?;
            Verb::Config
        }
        Body::NodeOrder(_)
        | Body::NodeLabel(_)
        | Body::MigrationBegin(_)
        | Body::MigrationOrder(_)
        | Body::LeadSet(_)
        | Body::PlanApply(_)
        | Body::PlanStop(_)
        | Body::ShardSplit(_)
        | Body::ShardMerge(_)
        | Body::UpgradeOrder(_)
        | Body::ScriptLoad(_)
        | Body::ScriptFlush(_) => Verb::Operate,
        Body::TokenList(_)
        | Body::ConfigGet(_)
        | Body::MetaGet(_)
        | Body::MigrationList(_)
        | Body::PlanGet(_)
        | Body::PlacementGet(_)
        | Body::PlanList(_)
        | Body::WhyGet(_) => Verb::Monitor,
        Body::Schema(req) => match &req.body {
            // The response has only the schemas whose keys the caller may use.
            None | Some(schema_request::Body::Get(_)) => return Ok(()),
            Some(_) => Verb::Config,
        },
        Body::View(req) => return view_permissions(req, check),
        // The permissions depend on the stored feed, so the controller checks them.
        Body::Feed(_) => return Ok(()),
        Body::Backup(req) => match &req.body {
            // A user who can read any key can back it up, and must learn whether that backup needs a key.
            None | Some(backup_request::Body::EncryptedNodes(_)) => return Ok(()),
            Some(backup_request::Body::Get(_)) => Verb::Monitor,
            // The cluster writes all keys to the location, where this user may be able to read them.
            Some(
                backup_request::Body::Schedule(BackupSchedule { place, .. })
                | backup_request::Body::Log(BackupLog { place, .. }),
            ) if !place.is_empty() => {
                check(RequiredPermission::Range(Verb::Read, Key::FIRST_USER.as_bytes(), b""))?;
                Verb::Config
            }
            Some(
                backup_request::Body::Schedule(_)
                | backup_request::Body::Log(_)
                | backup_request::Body::Logged(_),
            ) => Verb::Config,
            // The record can end the watches of any key, so permission for the restored keys is not enough.
            Some(backup_request::Body::Restoring(_)) => {
                return check(RequiredPermission::Range(Verb::Write, Key::FIRST_USER.as_bytes(), b""));
            }
            Some(backup_request::Body::Run(BackupRunReport { restored: Some(keys), .. })) => {
                // The range alone is not enough, because it may be empty.
                check(RequiredPermission::Key(Verb::Write, &keys.start))?;
                return check(RequiredPermission::Range(Verb::Write, &keys.start, &keys.end));
            }
            // Allowed for every user who can read, and thus back up, all keys.
            Some(
                backup_request::Body::Hold(_) | backup_request::Body::Done(_) | backup_request::Body::Run(_),
            ) => {
                return check(RequiredPermission::Range(Verb::Read, Key::FIRST_USER.as_bytes(), b""));
            }
        },
        Body::Access(req) => match &req.body {
            None => return Ok(()),
            // Callers can ask about their own permissions, which they could find out by trying anyway.
            Some(access_request::Body::Why(why)) if why.user.is_empty() => return Ok(()),
            // A user's own limit grants nothing, because it cannot raise that of a role.
            Some(access_request::Body::UserLimit(_)) => Verb::Operate,
            // Every TLS handshake with a gateway shows this certificate's name and key.
            Some(access_request::Body::Authority(admin))
                if admin.order() == AuthorityRequestKind::AuthorityGateway =>
            {
                return Ok(());
            }
            Some(
                access_request::Body::Why(_)
                | access_request::Body::List(_)
                | access_request::Body::Enforce(_)
                | access_request::Body::UserAdd(_)
                | access_request::Body::UserRemove(_)
                | access_request::Body::UserGrant(_)
                | access_request::Body::RolePut(_)
                | access_request::Body::RoleRemove(_)
                | access_request::Body::CertificateIssue(_)
                | access_request::Body::CredentialRevoke(_)
                | access_request::Body::UserTokenNew(_)
                | access_request::Body::PasswordSet(_)
                | access_request::Body::WorkAssign(_)
                | access_request::Body::LoginEnd(_)
                | access_request::Body::Rescue(_)
                | access_request::Body::Authority(_),
            ) => Verb::Access,
        },
    };
    check(RequiredPermission::Cluster(verb))
}

/// A class change that can delete existing keys also needs the permission to write them. The meta leader checks
/// the removal of a class, whose effect depends on the other classes.
fn class_deletion_permission(change: &ClassChange, check: &mut PermissionCheck<'_>) -> Result<(), Failure> {
    let evicts_disk_keys =
        Class::parse(&change.class, &change.options).is_ok_and(|class| class.evicts_from_disk());
    match PrefixClass::range_of(&change.prefix) {
        Ok(KeyRange { start, end: Some(end) }) if change.discard || evicts_disk_keys => {
            check(RequiredPermission::Range(Verb::Write, start.as_bytes(), end.as_bytes()))
        }
        _ => Ok(()),
    }
}

/// Listing needs no permission, because the list is filtered.
fn view_permissions(req: &ViewRequest, check: &mut PermissionCheck<'_>) -> Result<(), Failure> {
    let mut on_prefix = |verb, prefix: &str| match KeyRange::with_prefix(prefix.as_bytes()) {
        Ok(range) if !range.start.is_system() => {
            check(RequiredPermission::Range(verb, range.start.as_bytes(), &range.end_to_wire()))
        }
        _ => Err(invalid("a view needs prefixes of user keys")),
    };
    match &req.body {
        Some(view_request::Body::Create(view)) => {
            on_prefix(Verb::Read, &view.source)?;
            on_prefix(Verb::Read, &view.target).and_then(|()| on_prefix(Verb::Write, &view.target))
        }
        // The response contains the view's query.
        Some(view_request::Body::Drop(view)) => {
            on_prefix(Verb::Read, &view.target).and_then(|()| on_prefix(Verb::Write, &view.target))
        }
        Some(view_request::Body::List(_)) | None => Ok(()),
    }
}

fn transaction_permissions(txn: &Transaction, check: &mut PermissionCheck<'_>) -> Result<(), Failure> {
    // The read set requires read permission, because a conflict reveals that a key has changed.
    for dependency in &txn.relies_on {
        match &dependency.what {
            Some(read_set_entry::What::Key(key)) => key_read_permission(key, check)?,
            Some(read_set_entry::What::Span(span)) => range_read_permission(&span.start, &span.end, check)?,
            None => {}
        }
    }
    operation_permissions([&txn.conditions, &txn.then, &txn.otherwise].into_iter().flatten(), check)
}

/// A turn delays writers, so it needs the permissions of a transaction that writes and could lock the same keys.
fn turn_permissions(ticket: &TurnTicket, check: &mut PermissionCheck<'_>) -> Result<(), Failure> {
    check(RequiredPermission::Key(Verb::Write, &ticket.written))?;
    let written = Some(read_set_entry::What::Key(ticket.written.clone()));
    let relies_on = ticket.keys.iter().filter(|entry| entry.what != written).cloned().collect();
    transaction_permissions(&Transaction { relies_on, ..Transaction::default() }, check)
}

fn operation_permissions<'a>(
    operations: impl IntoIterator<Item = &'a Operation>,
    check: &mut PermissionCheck<'_>,
) -> Result<(), Failure> {
    for operation in operations {
        let key = &operation.key;
        let (writes, reveals_value) = match &operation.change {
            Some(operation::Change::Put(_) | operation::Change::Delete(_)) => (true, false),
            // The response contains the new value.
            Some(operation::Change::Increment(_)) => (true, true),
            Some(operation::Change::Check(_) | operation::Change::Get(_)) | None => (false, true),
        };
        if writes {
            check(RequiredPermission::Key(Verb::Write, key))?;
        }
        // If a condition fails, the response contains the current value.
        if reveals_value || operation.condition.is_some() {
            key_read_permission(key, check)?;
        }
    }
    Ok(())
}

fn key_read_permission(key: &[u8], check: &mut PermissionCheck<'_>) -> Result<(), Failure> {
    match key < Key::FIRST_USER.as_bytes() {
        true => check(RequiredPermission::Cluster(Verb::Monitor)),
        false => check(RequiredPermission::Key(Verb::Read, key)),
    }
}

fn range_read_permission(start: &[u8], end: &[u8], check: &mut PermissionCheck<'_>) -> Result<(), Failure> {
    let users = Key::FIRST_USER;
    let users = users.as_bytes();
    if start < users {
        check(RequiredPermission::Cluster(Verb::Monitor))?;
    }
    match end.is_empty() || end > users {
        true => check(RequiredPermission::Range(Verb::Read, start.max(users), end)),
        false => Ok(()),
    }
}

#[cfg(test)]
mod tests;
