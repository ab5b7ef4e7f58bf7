//! The `CLUSTER` command, which describes the [`crate::topology`] and the hash slots of keys.
//!
//! Every authenticated user can see the topology, because clients need it to connect. Slots cannot be assigned or moved.

use bytes::Bytes;
use futures_util::future::ready;
use futures_util::stream::BoxStream;
use futures_util::{StreamExt, TryStreamExt};
use nodenomad_client::{Client, Error, ListedKey, RangeQuery};
use nodenomad_gateway::ReadPurpose;
use nodenomad_model::data::key::KeyRange;
use nodenomad_model::id::NodeId;
use nodenomad_model::metadata::access::Verb;
use nodenomad_resp::number::parse_integer;
use nodenomad_resp::reply::Reply;

use crate::cluster_errors::to_error_reply;
use crate::collections::arguments::echoed;
use crate::commands::command_docs::help;
use crate::commands::{permissions, scan};
use crate::connection::session::Session;
use crate::connection::subcommands::wrong_subcommand;
use crate::error_replies::NOT_AN_INTEGER;
use crate::topology::{SLOTS, Topology, cluster_node_id, key_slot};

pub const NO_CLUSTER: &str = "ERR This instance has cluster support disabled";
/// After this error, clients retry on this node or another.
const CLUSTER_DOWN: &str = "CLUSTERDOWN this node cannot reach the cluster";

const SUBCOMMANDS: &[&str] = &[
    "countkeysinslot",
    "getkeysinslot",
    "help",
    "info",
    "keyslot",
    "links",
    "myid",
    "myshardid",
    "nodes",
    "replicas",
    "shards",
    "slaves",
    "slots",
];

impl Session {
    pub(crate) async fn cluster_command(&self, args: &[Bytes]) -> Result<Reply, Reply> {
        let discovery = self.gateway.discovery.as_ref().ok_or_else(|| Reply::error(NO_CLUSTER))?;
        let host = &self.gateway.host;
        // Nothing is queried unless this future is awaited.
        let topology =
            async { discovery.topology(&self.caller, host).await.ok_or_else(|| Reply::error(CLUSTER_DOWN)) };
        let subcommand = args[1].to_ascii_uppercase();
        Ok(match (subcommand.as_slice(), &args[2..]) {
            (b"SLOTS", []) => topology.await?.slots(),
            (b"SHARDS", []) => topology.await?.shards(),
            (b"NODES", []) => {
                let topology = topology.await?;
                let lines = topology.endpoints().iter().map(|it| topology.line(it, host.node()) + "\n");
                Reply::Text(lines.collect())
            }
            (b"REPLICAS" | b"SLAVES", [id]) => {
                let topology = topology.await?;
                replicas(&topology, id, host.node())
            }
            (b"INFO", []) => cluster_info(topology.await.map_or(0, |topology| topology.endpoints().len())),
            (b"MYID", []) => Reply::bulk(cluster_node_id(host.node())),
            // There is one shard, and no node has the ID 0.
            (b"MYSHARDID", []) => Reply::bulk(cluster_node_id(NodeId(0))),
            (b"LINKS", []) => Reply::Array(Vec::new()),
            (b"KEYSLOT", [key]) => Reply::Integer(key_slot(key).into()),
            (b"COUNTKEYSINSLOT", [slot]) => self.count_keys_in_slot(slot).await?,
            (b"GETKEYSINSLOT", [slot, count]) => self.get_keys_in_slot(slot, count).await?,
            (b"HELP", []) => help("cluster"),
            _ => wrong_subcommand("cluster", SUBCOMMANDS, &args[1]),
        })
    }

    async fn count_keys_in_slot(&self, slot: &Bytes) -> Result<Reply, Reply> {
        let slot = valid_slot(integer(slot)?).ok_or_else(|| Reply::error("ERR Invalid slot"))?;
        let client = self.database_reader()?;
        let mut keys = keys_in_slot(&client, self.database.range(), slot);
        let mut count = 0;
        while keys.try_next().await.map_err(|error| to_error_reply(&error))?.is_some() {
            count += 1;
        }
        Ok(Reply::Integer(count))
    }

    async fn get_keys_in_slot(&self, slot: &Bytes, count: &Bytes) -> Result<Reply, Reply> {
        let (Some(slot), Ok(count)) = (valid_slot(integer(slot)?), usize::try_from(integer(count)?)) else {
            return Err(Reply::error("ERR Invalid slot or number of keys"));
        };
        let client = self.database_reader()?;
        let keys = keys_in_slot(&client, self.database.range(), slot).take(count).boxed();
        let listed = scan::collect(keys, &self.memory).await.map_err(|error| to_error_reply(&error))?;
        Ok(Reply::bulks(listed.into_iter().map(|item| item.key)))
    }

    /// A client for the selected database, if the caller is allowed to read all of its keys.
    fn database_reader(&self) -> Result<Client, Reply> {
        match self.caller.is_allowed_on_range(Verb::Read, &self.database.range()) {
            true => Ok(self.cluster(ReadPurpose::ForCaller)),
            false => Err(permissions::deny(&self.caller, "cluster")),
        }
    }
}

fn integer(arg: &Bytes) -> Result<i64, Reply> {
    parse_integer(arg).ok_or_else(|| Reply::error(NOT_AN_INTEGER))
}

fn valid_slot(number: i64) -> Option<u16> {
    u16::try_from(number).ok().filter(|slot| *slot < SLOTS)
}

/// Keys are stored in the order of their names, so this lists the whole range.
fn keys_in_slot(client: &Client, range: KeyRange, slot: u16) -> BoxStream<'static, Result<ListedKey, Error>> {
    client.keys(RangeQuery::new(range)).try_filter(move |item| ready(key_slot(&item.key) == slot)).boxed()
}

/// `CLUSTER REPLICAS node-id`
fn replicas(topology: &Topology, id: &Bytes, own: NodeId) -> Reply {
    let all = topology.endpoints();
    match all.iter().position(|endpoint| cluster_node_id(endpoint.node).as_bytes() == &id[..]) {
        Some(0) => {
            Reply::Array(all[1..].iter().map(|replica| Reply::bulk(topology.line(replica, own))).collect())
        }
        Some(_) => Reply::error("ERR The specified node is not a master"),
        None => Reply::error(format!("ERR Unknown node {}", String::from_utf8_lossy(echoed(id)))),
    }
}

/// `CLUSTER INFO`. A node that is cut off knows no live gateways.
fn cluster_info(live_gateways: usize) -> Reply {
    let is_up = live_gateways > 0;
    let served_slots = if is_up { SLOTS } else { 0 };
    let fields = [
        format!("cluster_state:{}", if is_up { "ok" } else { "fail" }),
        format!("cluster_slots_assigned:{SLOTS}"),
        format!("cluster_slots_ok:{served_slots}"),
        "cluster_slots_pfail:0".to_owned(),
        format!("cluster_slots_fail:{}", SLOTS - served_slots),
        format!("cluster_known_nodes:{}", live_gateways.max(1)),
        "cluster_size:1".to_owned(),
        "cluster_current_epoch:0".to_owned(),
        "cluster_my_epoch:0".to_owned(),
    ];
    Reply::Text(fields.join("\r\n") + "\r\n")
}
