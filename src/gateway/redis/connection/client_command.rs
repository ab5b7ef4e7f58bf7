//! The `CLIENT` command, which names, lists and kills connections.
//!
//! Without the `monitor` permission, a user sees only their own connections. Without `operate`, they can kill
//! or unblock only their own. Connections to other nodes are never included.

use std::sync::Arc;

use bytes::Bytes;
use nodenomad_gateway::RequiredPermission;
use nodenomad_model::metadata::access::Verb;
use nodenomad_resp::number::parse_integer;
use nodenomad_resp::reply::{Protocol, Reply};

use crate::commands::command_docs::help;
use crate::connection::connections::{Connection, ConnectionState};
use crate::connection::session::{ReplyMode, Session};
use crate::connection::subcommands::wrong_subcommand;
use crate::connection::unblock::UnblockReason;
use crate::error_replies::{NOT_AN_INTEGER, SYNTAX};

/// The maximum length of a connection name or library name, in bytes.
pub const NAME_MAX_BYTES: usize = 256;

const SUBCOMMANDS: &[&str] = &[
    "caching",
    "getname",
    "getredir",
    "help",
    "id",
    "info",
    "kill",
    "reply",
    "setinfo",
    "setname",
    "tracking",
    "trackinginfo",
    "unblock",
];

/// The `TYPE` of a connection.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ConnectionKind {
    Normal,
    /// The connection has subscriptions.
    Pubsub,
    /// A Redis replication link. NodeNomad has none, so this type matches no connection.
    Replication,
}

/// Selects connections for `CLIENT LIST` and `CLIENT KILL`.
#[derive(Default)]
struct Filter {
    ids: Option<Vec<u64>>,
    from: Option<Bytes>,
    to: Option<Bytes>,
    user: Option<Bytes>,
    kind: Option<ConnectionKind>,
    /// `MAXAGE`: selects the connections that are at least this old.
    age_min_s: u64,
    /// Excludes the calling connection.
    skips_me: bool,
}

impl Session {
    pub(crate) async fn client_command(&mut self, args: &[Bytes]) -> Reply {
        let subcommand = args[1].to_ascii_uppercase();
        match (subcommand.as_slice(), &args[2..]) {
            (b"ID", []) => Reply::Integer(self.connection.id as i64),
            (b"GETNAME", []) => match self.name.is_empty() {
                true => Reply::Nil,
                false => Reply::Bulk(self.name.clone()),
            },
            (b"SETNAME", [name]) => self.set_name(name),
            (b"SETINFO", [attribute, value]) => {
                let index = match attribute.to_ascii_uppercase().as_slice() {
                    b"LIB-NAME" => 0,
                    b"LIB-VER" => 1,
                    _ => {
                        return Reply::error(format!(
                            "ERR Unrecognized option '{}'",
                            lossy_string(attribute)
                        ));
                    }
                };
                if !is_valid_name(value) {
                    let attribute = lossy_string(attribute);
                    return Reply::error(format!(
                        "ERR {attribute} cannot contain spaces, newlines or special characters."
                    ));
                }
                self.library[index] = Bytes::copy_from_slice(value);
                Reply::OK
            }
            (b"NO-EVICT" | b"NO-TOUCH", [is_on]) if is_one_of(is_on, &["on", "off"]) => Reply::OK,
            (b"NO-EVICT" | b"NO-TOUCH", _) => Reply::error(SYNTAX),
            (b"TRACKING", [mode, options @ ..]) => {
                self.client_tracking(mode, options).await.err().unwrap_or(Reply::OK)
            }
            (b"CACHING", [answer]) => self.client_caching(answer),
            (b"GETREDIR", []) => Reply::Integer(self.connection.state().redirect_id()),
            (b"TRACKINGINFO", []) => self.tracking_info(),
            (b"REPLY", [mode]) => {
                self.reply_mode = match (mode.to_ascii_uppercase().as_slice(), self.reply_mode) {
                    (b"ON", _) => ReplyMode::On,
                    (b"OFF", _) | (b"SKIP", ReplyMode::Off) => ReplyMode::Off,
                    // The reply to this command, and the next one.
                    (b"SKIP", _) => ReplyMode::Skip(2),
                    _ => return Reply::error(SYNTAX),
                };
                Reply::OK
            }
            (b"UNBLOCK", [id, reason @ ..]) if reason.len() <= 1 => self.unblock(id, reason.first()).await,
            (b"INFO", []) => Reply::Text(format_connection(&self.connection)),
            (b"LIST", options) => match Filter::default().with_options(options) {
                Ok(filter) => {
                    let lines = self.matching_connections(&filter, Verb::Monitor);
                    Reply::Text(lines.iter().map(|connection| format_connection(connection)).collect())
                }
                Err(error_reply) => error_reply,
            },
            (b"KILL", [address]) => {
                let filter = Filter { from: Some(address.clone()), ..Filter::default() };
                match self.kill_matching(&filter) {
                    0 => Reply::error("ERR No such client"),
                    _ => Reply::OK,
                }
            }
            (b"KILL", options @ [_, ..]) => {
                match (Filter { skips_me: true, ..Filter::default() }).with_options(options) {
                    Ok(filter) => Reply::Integer(self.kill_matching(&filter)),
                    Err(error_reply) => error_reply,
                }
            }
            (b"HELP", []) => help("client"),
            _ => wrong_subcommand("client", SUBCOMMANDS, &args[1]),
        }
    }

    /// `CLIENT UNBLOCK id [TIMEOUT|ERROR]`
    async fn unblock(&self, id: &Bytes, reason: Option<&Bytes>) -> Reply {
        let reason = match reason.map(|reason| reason.to_ascii_uppercase()).as_deref() {
            None | Some(b"TIMEOUT") => UnblockReason::Timeout,
            Some(b"ERROR") => UnblockReason::Error,
            Some(_) => return Reply::error("ERR CLIENT UNBLOCK reason should be TIMEOUT or ERROR"),
        };
        let Some(id) = parse_integer(id) else { return Reply::error(NOT_AN_INTEGER) };
        let filter = Filter { ids: Some(vec![id as u64]), ..Filter::default() };
        match self.matching_connections(&filter, Verb::Operate).pop() {
            Some(connection) => Reply::flag(connection.unblock.request(reason).await),
            None => Reply::flag(false),
        }
    }

    pub(crate) fn set_name(&mut self, name: &Bytes) -> Reply {
        if !is_valid_name(name) {
            let why = "ERR Client names cannot contain spaces, newlines or special characters.";
            return Reply::error(why);
        }
        self.name = Bytes::copy_from_slice(name);
        Reply::OK
    }

    /// The connections that match the filter. Those of other users are included only if the caller has
    /// `permission`.
    fn matching_connections(&self, filter: &Filter, permission: Verb) -> Vec<Arc<Connection>> {
        let sees_all = self.caller.is_allowed(RequiredPermission::Cluster(permission));
        let mut all = self.gateway.connections.all();
        all.retain(|connection| {
            let state = connection.state();
            let is_own = state.user() == self.caller.name();
            let is_me = connection.id == self.connection.id;
            (sees_all || is_own) && !(is_me && filter.skips_me) && filter.matches(connection, &state)
        });
        all
    }

    /// Closes the matching connections and returns their number.
    fn kill_matching(&self, filter: &Filter) -> i64 {
        let all = self.matching_connections(filter, Verb::Operate);
        all.iter().for_each(|connection| connection.close());
        all.len() as i64
    }
}

impl Filter {
    /// Adds these options to the filter.
    fn with_options(mut self, options: &[Bytes]) -> Result<Filter, Reply> {
        let mut remaining = options;
        while let [name, value, rest @ ..] = remaining {
            remaining = rest;
            match name.to_ascii_uppercase().as_slice() {
                b"ID" => {
                    let ids = std::iter::once(value).chain(remaining).map_while(|arg| parse_integer(arg));
                    let ids: Vec<u64> = ids.map(|number| number.max(0) as u64).collect();
                    if ids.is_empty() {
                        return Err(Reply::error("ERR Invalid client ID"));
                    }
                    remaining = &remaining[ids.len() - 1..];
                    self.ids = Some(ids);
                }
                b"ADDR" => self.from = Some(value.clone()),
                b"LADDR" => self.to = Some(value.clone()),
                b"USER" => self.user = Some(value.clone()),
                b"SKIPME" if is_one_of(value, &["yes", "no"]) => self.skips_me = is_one_of(value, &["yes"]),
                b"MAXAGE" => match parse_integer(value) {
                    Some(age_s @ 1..) => self.age_min_s = age_s as u64,
                    Some(_) => return Err(Reply::error("ERR maxage should be greater than 0")),
                    None => return Err(Reply::error("ERR maxage is not an integer or out of range")),
                },
                b"TYPE" => {
                    self.kind = Some(match value.to_ascii_lowercase().as_slice() {
                        b"normal" => ConnectionKind::Normal,
                        b"pubsub" => ConnectionKind::Pubsub,
                        b"master" | b"replica" | b"slave" => ConnectionKind::Replication,
                        _ => {
                            return Err(Reply::error(format!(
                                "ERR Unknown client type '{}'",
                                lossy_string(value)
                            )));
                        }
                    });
                }
                _ => return Err(Reply::error(SYNTAX)),
            }
        }
        if remaining.is_empty() { Ok(self) } else { Err(Reply::error(SYNTAX)) }
    }

    fn matches(&self, connection: &Connection, state: &ConnectionState) -> bool {
        let is = |wanted: &Option<Bytes>, found: &str| {
            wanted.as_ref().is_none_or(|wanted| wanted.as_ref() == found.as_bytes())
        };
        let peer = &connection.peer;
        self.ids.as_ref().is_none_or(|ids| ids.contains(&connection.id))
            && is(&self.from, &peer.from.to_string())
            && is(&self.to, &peer.to.to_string())
            && is(&self.user, user_of(state))
            && self.kind.is_none_or(|kind| kind == kind_of(state))
            && connection.age_and_idle().0.as_secs() >= self.age_min_s
    }
}

fn kind_of(state: &ConnectionState) -> ConnectionKind {
    if state.is_subscribed() { ConnectionKind::Pubsub } else { ConnectionKind::Normal }
}

/// The connection's user, or `default`, which Redis clients expect for an unauthenticated connection.
fn user_of(state: &ConnectionState) -> &str {
    state.user().unwrap_or("default")
}

/// Formats a connection as one line of `name=value` fields, as in `CLIENT LIST`.
fn format_connection(connection: &Connection) -> String {
    let state = connection.state();
    let (age, idle) = connection.age_and_idle();
    let flags = [
        ('O', state.is_monitor),
        ('P', state.is_subscribed()),
        ('x', state.queued.is_some()),
        ('b', connection.unblock.is_blocked()),
        ('t', state.tracking.is_some()),
        ('B', state.tracking.as_ref().is_some_and(|tracking| tracking.is_broadcast)),
    ];
    let flags: String = flags.into_iter().filter_map(|(flag, is_set)| is_set.then_some(flag)).collect();
    let flags = if flags.is_empty() { "N" } else { &flags };
    let (queued, queued_bytes) = state.queued.map_or((-1, 0), |(count, bytes)| (count as i64, bytes));
    let [library, version] = &state.library;
    // Clients parse every field of Redis. Those about its buffers and event loop have no equivalent, and are constant.
    format!(
        "id={} addr={} laddr={} fd=-1 name={} age={} idle={} flags={flags} db={} sub={} psub={} ssub={} multi={queued} \
         watch={} qbuf=0 qbuf-free=0 argv-mem=0 multi-mem={queued_bytes} rbs=0 rbp=0 obl=0 oll=0 omem=0 \
         tot-mem={queued_bytes} events=r cmd={} user={} redir={} resp={} lib-name={} lib-ver={}\n",
        connection.id,
        connection.peer.from,
        connection.peer.to,
        lossy_string(&state.name),
        age.as_secs(),
        idle.as_secs(),
        state.database.number(),
        state.channels,
        state.patterns,
        state.shard_channels,
        state.watched,
        connection.last_command().unwrap_or("NULL").replace(' ', "|"),
        user_of(&state),
        state.redirect_id(),
        if state.protocol == Protocol::Resp3 { 3 } else { 2 },
        lossy_string(library),
        lossy_string(version),
    )
}

/// Whether the name can appear in a `CLIENT LIST` line.
fn is_valid_name(name: &[u8]) -> bool {
    name.len() <= NAME_MAX_BYTES && name.iter().all(u8::is_ascii_graphic)
}

fn is_one_of(arg: &[u8], keywords: &[&str]) -> bool {
    keywords.iter().any(|one| arg.eq_ignore_ascii_case(one.as_bytes()))
}

fn lossy_string(arg: &[u8]) -> String {
    String::from_utf8_lossy(arg).into_owned()
}
