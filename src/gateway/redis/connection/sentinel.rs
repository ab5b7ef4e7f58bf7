//! The discovery protocol of Redis Sentinel: `SENTINEL`, and the channel `+switch-master`.
//!
//! Every gateway is a sentinel. The master is the primary of the [`crate::topology`] of all gateways. Sentinels need not
//! agree, because every gateway serves every key. A gateway polls the topology only while a client subscribes to switches.
//!
//! Sentinel's channels are also ordinary channels. Jedis connects to any announced address, but it first names the master
//! on the same connection, which then ignores published events. After an announcement, ioredis and go-redis ask again.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use nodenomad_gateway::Delivery;
use nodenomad_resp::reply::Reply;
use tokio::sync::oneshot;
use tokio::time::sleep;

use crate::RedisGateway;
use crate::commands::command_docs::help;
use crate::connection::connections::Connection;
use crate::connection::mailbox::Mail;
use crate::connection::session::Session;
use crate::connection::subcommands::wrong_subcommand;
use crate::topology::{Endpoint, cluster_node_id};

const SWITCH_CHANNEL: &[u8] = b"+switch-master";
const POLL_INTERVAL: Duration = Duration::from_millis(250);
const SUBCOMMANDS: &[&str] =
    &["get-master-addr-by-name", "help", "master", "masters", "myid", "replicas", "sentinels", "slaves"];

impl Session {
    pub(crate) async fn sentinel_command(&mut self, args: &[Bytes]) -> Reply {
        let RedisGateway { host, sentinels, sentinel_name: name, .. } = &*self.gateway;
        let subcommand = args[1].to_ascii_uppercase();
        match (subcommand.as_slice(), &args[2..]) {
            (b"HELP", []) => return help("sentinel"),
            (b"MYID", []) => return Reply::bulk(cluster_node_id(host.node())),
            (b"MASTERS", []) => {}
            (b"GET-MASTER-ADDR-BY-NAME" | b"MASTER" | b"REPLICAS" | b"SLAVES" | b"SENTINELS", [wanted]) => {
                if &wanted[..] != name.as_bytes() {
                    return Reply::error(format!(
                        "ERR No such master with that name; use '{name}', or set --redis-sentinel-name"
                    ));
                }
            }
            _ => return wrong_subcommand("sentinel", SUBCOMMANDS, &args[1]),
        }
        self.gateway.has_sentinel_clients.send_replace(true);
        let topology = sentinels.topology(&self.caller, host).await;
        // Lettuce asks only the first sentinel that accepts its connection, so after an error it would stay here.
        let guess =
            || sentinels.guess(self.gateway.started_at.elapsed()).filter(|_| subcommand != b"MASTERS");
        let Some(topology) = topology.or_else(guess) else {
            // Most clients then try their next sentinel. After most errors for `MASTERS`, redis-py would give up.
            return match subcommand.as_slice() {
                b"MASTERS" => Reply::Array(Vec::new()),
                _ => Reply::error("LOADING this node cannot reach the cluster"),
            };
        };
        let all = topology.endpoints();
        let master = &all[0];
        // StackExchange.Redis sends `MASTERS` on ordinary connections too.
        if subcommand != b"MASTERS" {
            self.reported_master = Some(Box::new(master.clone()));
        }
        let others = (all.len() - 1).to_string();
        let counts =
            [("num-slaves", others.as_str()), ("num-other-sentinels", others.as_str()), ("quorum", "1")];
        let port = master.port.to_string();
        let link = [
            ("master-link-status", "ok"),
            ("master-host", master.host.as_str()),
            ("master-port", port.as_str()),
        ];
        let replica = |it: &Endpoint| describe(it, &format!("{}:{}", it.host, it.port), "slave", &link);
        let sentinel = |it: &Endpoint| describe(it, &cluster_node_id(it.node), "sentinel", &[]);
        match subcommand.as_slice() {
            b"MASTERS" => Reply::Array(vec![describe(master, name, "master", &counts)]),
            b"MASTER" => describe(master, name, "master", &counts),
            b"REPLICAS" | b"SLAVES" => Reply::Array(all[1..].iter().map(replica).collect()),
            b"SENTINELS" => {
                Reply::Array(all.iter().filter(|it| it.node != host.node()).map(sentinel).collect())
            }
            _ => Reply::Array(vec![Reply::bulk(&master.host), Reply::bulk(&port)]),
        }
    }

    /// Starts or stops the announcements of switches, after the subscriptions have changed for these names.
    pub(crate) fn update_switch_feed(&mut self, names: &[Bytes]) {
        let channel = Bytes::from_static(SWITCH_CHANNEL);
        if !names.contains(&channel) {
            return;
        }
        if self.subscription.as_ref().is_none_or(|it| !it.names(false).contains(&channel)) {
            self.switch_feed = None;
        } else if self.switch_feed.is_none() {
            let (guard, dropped) = oneshot::channel::<()>();
            self.switch_feed = Some(guard);
            let announcing = announce_switches(
                Arc::clone(&self.gateway),
                Arc::clone(&self.connection),
                self.reported_master.as_deref().cloned(),
            );
            self.gateway.host.until_stopped(async move {
                tokio::select! {
                    biased;
                    _ = dropped => {}
                    () = announcing => {}
                }
            });
        }
    }
}

/// Whether a Sentinel client would take a message on this channel for an event, such as `+switch-master` or `-sdown`.
pub fn is_event_channel(channel: &[u8]) -> bool {
    matches!(channel, [b'+' | b'-', ..])
}

/// All values are strings, as in Redis.
fn describe(endpoint: &Endpoint, name: &str, flags: &str, more: &[(&'static str, &str)]) -> Reply {
    let identity = [
        ("name", Reply::bulk(name)),
        ("ip", Reply::bulk(&endpoint.host)),
        ("port", Reply::bulk(endpoint.port.to_string())),
        ("runid", Reply::bulk(cluster_node_id(endpoint.node))),
        ("flags", Reply::bulk(flags)),
    ];
    Reply::fields(identity.into_iter().chain(more.iter().map(|&(field, value)| (field, Reply::bulk(value)))))
}

async fn announce_switches(
    gateway: Arc<RedisGateway>,
    connection: Arc<Connection>,
    mut known: Option<Endpoint>,
) {
    // Until a client uses Sentinel, the channel carries only published messages.
    let _ = gateway.has_sentinel_clients.subscribe().wait_for(|is_set| *is_set).await;
    while let Some(caller) = connection.state().caller {
        if let Some(topology) = gateway.sentinels.topology(&caller, &gateway.host).await {
            let new = &topology.endpoints()[0];
            if let Some(old) = known.replace(new.clone()).filter(|old| old != new) {
                let text =
                    format!("{} {} {} {} {}", gateway.sentinel_name, old.host, old.port, new.host, new.port);
                let channel = Bytes::from_static(SWITCH_CHANNEL);
                connection.mailbox.send(Mail::Switch(Delivery {
                    pattern: None,
                    channel,
                    message: text.into(),
                }));
            }
        }
        sleep(POLL_INTERVAL).await;
    }
}
