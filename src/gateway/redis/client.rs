//! `CLIENT`: what somebody says of his connection, and asks about others.
//!
//! Promises: without the right `monitor` he sees the connections of his own user only, and without `operate` he ends
//! no others. Does not: tell of other nodes' connections.

use std::sync::Arc;

use bytes::Bytes;

use super::commands::help;
use super::connections::{Connection, State};
use super::number::integer;
use super::reply::{Protocol, Reply};
use super::session::Session;
use super::strings::SYNTAX;
use nodenomad_gateway::Need;
use nodenomad_model::access::Verb;

/// Longest name of a connection or library, in bytes.
const NAME_MAX_BYTES: usize = 256;

/// What a connection is used for.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ConnectionKind {
    Normal,
    /// It listens to messages.
    Pubsub,
    /// There are none of these here: those between the nodes of a Redis.
    Replication,
}

/// Which connections are meant.
#[derive(Default)]
struct Filter {
    numbers: Option<Vec<u64>>,
    from: Option<Bytes>,
    to: Option<Bytes>,
    user: Option<Bytes>,
    kind: Option<ConnectionKind>,
    /// Whoever asks is not meant.
    skips_me: bool,
}

impl Session {
    pub(super) fn client(&mut self, words: &[Bytes]) -> Reply {
        let subject = words[1].to_ascii_uppercase();
        match (subject.as_slice(), &words[2..]) {
            (b"ID", []) => Reply::Integer(self.connection.number as i64),
            (b"GETNAME", []) => match self.name.is_empty() {
                true => Reply::Nil,
                false => Reply::Bulk(self.name.clone()),
            },
            (b"SETNAME", [name]) => self.set_name(name),
            (b"SETINFO", [what, value]) => {
                let place = match what.to_ascii_uppercase().as_slice() {
                    b"LIB-NAME" => 0,
                    b"LIB-VER" => 1,
                    _ => return Reply::error(format!("ERR Unrecognized option '{}'", shown(what))),
                };
                if !is_name(value) {
                    let what = shown(what);
                    return Reply::error(format!(
                        "ERR {what} cannot contain spaces, newlines or special characters."
                    ));
                }
                self.library[place] = Bytes::copy_from_slice(value);
                Reply::OK
            }
            (b"NO-EVICT" | b"NO-TOUCH", [is_on]) if is_word(is_on, &["on", "off"]) => Reply::OK,
            (b"NO-EVICT" | b"NO-TOUCH", _) => Reply::error(SYNTAX),
            (b"TRACKING", [is_on]) if is_word(is_on, &["off"]) => Reply::OK,
            (b"TRACKING", _) => Reply::error("ERR what a client has read is not tracked here"),
            (b"INFO", []) => Reply::Text(line(&self.connection)),
            (b"LIST", options) => match Filter::default().and(options) {
                Ok(filter) => {
                    let lines = self.among(&filter, Verb::Monitor);
                    Reply::Text(lines.iter().map(|connection| line(connection)).collect())
                }
                Err(refused) => refused,
            },
            (b"KILL", [address]) => {
                let filter = Filter { from: Some(address.clone()), ..Filter::default() };
                match self.end_all(&filter) {
                    0 => Reply::error("ERR No such client"),
                    _ => Reply::OK,
                }
            }
            (b"KILL", options @ [_, ..]) => {
                match (Filter { skips_me: true, ..Filter::default() }).and(options) {
                    Ok(filter) => Reply::Integer(self.end_all(&filter)),
                    Err(refused) => refused,
                }
            }
            (b"HELP", []) => help("client"),
            _ => Reply::unknown_part("CLIENT", &words[1]),
        }
    }

    pub(super) fn set_name(&mut self, name: &Bytes) -> Reply {
        if !is_name(name) {
            let why = "ERR Client names cannot contain spaces, newlines or special characters.";
            return Reply::error(why);
        }
        self.name = Bytes::copy_from_slice(name);
        Reply::OK
    }

    /// The connections that are meant, of those that concern him: all, if he has this right.
    fn among(&self, filter: &Filter, right: Verb) -> Vec<Arc<Connection>> {
        let sees_all = self.caller.may(Need::Cluster(right));
        let mut all = self.door.connections.all();
        all.retain(|connection| {
            let state = connection.state();
            let is_own = state.user() == self.caller.name();
            let is_me = connection.number == self.connection.number;
            (sees_all || is_own) && !(is_me && filter.skips_me) && filter.means(connection, &state)
        });
        all
    }

    /// Ends them; how many that are.
    fn end_all(&self, filter: &Filter) -> i64 {
        let all = self.among(filter, Verb::Operate);
        all.iter().for_each(|connection| connection.end());
        all.len() as i64
    }
}

impl Filter {
    /// What these options say as well.
    fn and(mut self, options: &[Bytes]) -> Result<Filter, Reply> {
        let mut left = options;
        while let [name, value, rest @ ..] = left {
            left = rest;
            match name.to_ascii_uppercase().as_slice() {
                b"ID" => {
                    let numbers = std::iter::once(value).chain(left).map_while(|word| integer(word));
                    let numbers: Vec<u64> = numbers.map(|number| number.max(0) as u64).collect();
                    if numbers.is_empty() {
                        return Err(Reply::error("ERR Invalid client ID"));
                    }
                    left = &left[numbers.len() - 1..];
                    self.numbers = Some(numbers);
                }
                b"ADDR" => self.from = Some(value.clone()),
                b"LADDR" => self.to = Some(value.clone()),
                b"USER" => self.user = Some(value.clone()),
                b"SKIPME" if is_word(value, &["yes", "no"]) => self.skips_me = is_word(value, &["yes"]),
                b"TYPE" => {
                    self.kind = Some(match value.to_ascii_lowercase().as_slice() {
                        b"normal" => ConnectionKind::Normal,
                        b"pubsub" => ConnectionKind::Pubsub,
                        b"master" | b"replica" | b"slave" => ConnectionKind::Replication,
                        _ => return Err(Reply::error(format!("ERR Unknown client type '{}'", shown(value)))),
                    });
                }
                _ => return Err(Reply::error(SYNTAX)),
            }
        }
        if left.is_empty() { Ok(self) } else { Err(Reply::error(SYNTAX)) }
    }

    fn means(&self, connection: &Connection, state: &State) -> bool {
        let is = |wanted: &Option<Bytes>, found: &str| {
            wanted.as_ref().is_none_or(|wanted| wanted.as_ref() == found.as_bytes())
        };
        let visitor = &connection.visitor;
        self.numbers.as_ref().is_none_or(|numbers| numbers.contains(&connection.number))
            && is(&self.from, &visitor.from.to_string())
            && is(&self.to, &visitor.to.to_string())
            && is(&self.user, user_of(state))
            && self.kind.is_none_or(|kind| kind == kind_of(state))
    }
}

fn kind_of(state: &State) -> ConnectionKind {
    match state.channels + state.patterns {
        0 => ConnectionKind::Normal,
        _ => ConnectionKind::Pubsub,
    }
}

/// What programs expect where nobody has signed in.
fn user_of(state: &State) -> &str {
    state.user().unwrap_or("default")
}

/// A connection as programs read it: names and values in one line.
fn line(connection: &Connection) -> String {
    let state = connection.state();
    let (age, idle) = connection.ages();
    let flags = match (kind_of(&state), state.queued) {
        (ConnectionKind::Pubsub, _) => "P",
        (_, Some(_)) => "x",
        _ => "N",
    };
    let (queued, queued_bytes) = state.queued.map_or((-1, 0), |(count, bytes)| (count as i64, bytes));
    let [library, version] = &state.library;
    // Clients parse every field of Redis. Those about its buffers and event loop have no equivalent, and are constant.
    format!(
        "id={} addr={} laddr={} fd=-1 name={} age={} idle={} flags={flags} db={} sub={} psub={} ssub=0 multi={queued} \
         qbuf=0 qbuf-free=0 argv-mem=0 multi-mem={queued_bytes} rbs=0 rbp=0 obl=0 oll=0 omem=0 tot-mem={queued_bytes} \
         events=r cmd={} user={} redir=-1 resp={} lib-name={} lib-ver={}\n",
        connection.number,
        connection.visitor.from,
        connection.visitor.to,
        shown(&state.name),
        age.as_secs(),
        idle.as_secs(),
        state.database.number(),
        state.channels,
        state.patterns,
        connection.last_command().unwrap_or("NULL").replace(' ', "|"),
        user_of(&state),
        if state.protocol == Protocol::Resp3 { 3 } else { 2 },
        shown(library),
        shown(version),
    )
}

/// Whether it can stand in such a line.
fn is_name(name: &[u8]) -> bool {
    name.len() <= NAME_MAX_BYTES && name.iter().all(u8::is_ascii_graphic)
}

fn is_word(word: &[u8], words: &[&str]) -> bool {
    words.iter().any(|one| word.eq_ignore_ascii_case(one.as_bytes()))
}

fn shown(word: &[u8]) -> String {
    String::from_utf8_lossy(word).into_owned()
}
