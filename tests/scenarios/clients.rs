//! The clients of a scenario, the nodes that each can reach, and the execution of their operations.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::TryStreamExt;
use nodenomad_client::{
    Cas, Client, Consistency, Error, ErrorOutcome, Expected, PutOptions, RangeQuery, ReadOptions, Value,
};
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_simulation::World;

use crate::language::form::{StepArgs, node};
use crate::language::outcome::Outcome;
use crate::language::table::OperationKind;
use crate::runner::duration;

/// The clients of a scenario.
pub struct Clients {
    /// A client that can reach every node.
    pub any: Client,
    /// For each machine, a client that can reach the same nodes as that machine.
    via: Vec<Client>,
    /// For each machine, a client that can reach only that machine.
    only: Vec<Client>,
}

/// The current network partitions. The whole state is applied to the network again after each change.
#[derive(Default)]
pub struct Links {
    /// Blocked links, as (sender, receiver).
    pub blocked: BTreeSet<(usize, usize)>,
    /// Machines whose messages reach no client.
    pub cut_from_clients: BTreeSet<usize>,
    /// Client addresses.
    unrestricted: Vec<String>,
    via: Vec<String>,
    only: Vec<String>,
}

impl Clients {
    pub async fn new(world: &World, links: &mut Links) -> Clients {
        let any = unrestricted_client(world, links, "any").await;
        let mut clients = Clients { any, via: Vec::new(), only: Vec::new() };
        for _ in 0..world.count() {
            clients.add(world, links).await;
        }
        clients
    }

    /// Adds the clients for the next machine.
    pub async fn add(&mut self, world: &World, links: &mut Links) {
        let n = self.only.len();
        let (address, client) = world.client_of(&format!("beside-{}", n + 1), &[n]).await;
        links.via.push(address);
        self.via.push(client);
        let (address, client) = world.client_of(&format!("only-{}", n + 1), &[n]).await;
        links.only.push(address);
        self.only.push(client);
        links.apply(world);
    }

    /// Returns the client that a step selects.
    pub fn for_step(&self, args: &StepArgs) -> &Client {
        let nth = |name| args.optional(name).and_then(node).map(|n| n - 1);
        match (nth("via"), nth("only")) {
            (Some(n), _) => &self.via[n],
            (_, Some(n)) => &self.only[n],
            _ => &self.any,
        }
    }
}

/// Creates a client that can reach every node.
pub async fn unrestricted_client(world: &World, links: &mut Links, name: &str) -> Client {
    let all: Vec<usize> = (0..world.count()).collect();
    let (address, client) = world.client_of(name, &all).await;
    links.unrestricted.push(address);
    links.apply(world);
    client
}

impl Links {
    pub fn apply(&self, world: &World) {
        let address = |n: usize| world.machine(n).address.clone();
        let block = |from: &str, to: &str, blocked| world.net.partition_one_way(from, to, blocked);
        for n in 0..world.count() {
            let node = address(n);
            let cut_from_clients = self.cut_from_clients.contains(&n);
            for other in (0..world.count()).filter(|other| *other != n) {
                block(&node, &address(other), self.blocked.contains(&(n, other)));
            }
            for client in &self.unrestricted {
                block(&node, client, cut_from_clients);
            }
            for (at, client) in self.via.iter().enumerate() {
                block(&node, client, cut_from_clients || self.blocked.contains(&(n, at)));
                block(client, &node, self.blocked.contains(&(at, n)));
            }
            for (at, client) in self.only.iter().enumerate() {
                block(&node, client, cut_from_clients || n != at);
                block(client, &node, n != at);
            }
        }
    }
}

/// Executes a step's operation once.
pub async fn perform(client: &Client, kind: OperationKind, args: &StepArgs) -> Outcome {
    let key = args.text("KEY").as_bytes();
    let done = match kind {
        OperationKind::Put => {
            let ttl: Option<Duration> = args.optional("ttl").map(duration);
            let options = PutOptions { ttl, condition: None };
            client.put_with(key, args.text("VALUE").to_owned(), &options).await.map(|_| Outcome::Ok)
        }
        OperationKind::Get => {
            let consistency = match (args.has("stale"), args.has("session")) {
                (true, _) => Consistency::Stale,
                (_, true) => Consistency::Session,
                _ => Consistency::Linearizable,
            };
            let options = ReadOptions { consistency, at: None };
            client.get_with(key, &options).await.map(|found| found.map_or(Outcome::Absent, value))
        }
        OperationKind::Delete => {
            let existed = |existed| if existed { Outcome::Ok } else { Outcome::Absent };
            client.delete(key).await.map(existed)
        }
        OperationKind::Cas => {
            let (old, new) = (&args.nth("VALUE", 0)[0], args.nth("VALUE", 1)[0].text.clone());
            let expected = match old.is("absent") {
                true => Expected::Absent,
                false => Expected::Value(old.text.clone().into()),
            };
            client.cas(key, expected, new).await.map(|result| match result {
                Cas::Done { .. } => Outcome::Ok,
                Cas::Failed { found } => Outcome::Found(found.map(|found| text(&found.value))),
            })
        }
        OperationKind::Incr => {
            let by = args.optional("NUMBER").map_or(1, |by| by.parse().expect("validated by the parser"));
            client.incr(key, by).await.map(|sum| Outcome::Value(sum.to_string()))
        }
        OperationKind::Scan => scan(client, key, args.nth("KEY", 1)[0].text.as_bytes()).await,
    };
    done.unwrap_or_else(|error| outcome_of_error(&error))
}

async fn scan(client: &Client, from: &[u8], to: &[u8]) -> Result<Outcome, Error> {
    let range = KeyRange { start: Key::from_name(from)?, end: Some(Key::from_name(to)?) };
    let rows: Vec<_> = client.range(RangeQuery::new(range)).try_collect().await?;
    Ok(Outcome::Rows(rows.iter().map(|row| format!("{}={}", text(&row.key), text(&row.value))).collect()))
}

fn value(found: Value) -> Outcome {
    Outcome::Value(text(&found.value))
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

/// Converts a client error to a scenario outcome.
pub fn outcome_of_error(error: &Error) -> Outcome {
    if error.outcome() == ErrorOutcome::Unknown {
        return Outcome::Unknown;
    }
    let reason = match error {
        Error::Unreachable(_) => "unreachable",
        Error::TimedOut(_) => "timeout",
        Error::Conflict(_) => "conflict",
        Error::Forbidden(_) => "forbidden",
        Error::Invalid(_) => "invalid",
        Error::Full(_) => "full",
        Error::NotFound(_) => "missing",
        Error::TooOld(_) => "old",
        Error::Damaged(_) => "damaged",
        Error::Internal(_) | Error::Unknown(_) => "internal",
    };
    Outcome::Error(Some(reason.to_owned()))
}
