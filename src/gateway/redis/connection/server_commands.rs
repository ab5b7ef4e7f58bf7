//! Server commands that access no keys: `PING`, `ECHO`, `TIME`, `WAIT`, `ROLE` and the reply to `HELLO`. Clients
//! query the version when they connect, and some choose their behavior from it.
//!
//! The replies describe NodeNomad truthfully: every node accepts writes, even in cluster mode.

use bytes::Bytes;
use nodenomad_resp::number::parse_integer;
use nodenomad_resp::reply::{Protocol, Reply};

use crate::collections::arguments::timeout_ms;
use crate::command_table::Command;
use crate::commands::command_docs;
use crate::connection::cluster_command::NO_CLUSTER;
use crate::connection::info::REDIS_VERSION;
use crate::connection::session::Session;
use crate::error_replies::{NOT_AN_INTEGER, wrong_arity};

impl Session {
    /// Executes a server command. Returns `None` for any other command.
    pub(crate) async fn server_command(&mut self, command: Command, args: &[Bytes]) -> Option<Reply> {
        use Command::*;
        Some(match command {
            Ping if args.len() > 2 => wrong_arity("ping"),
            Ping if self.is_subscribed() && self.protocol == Protocol::Resp2 => {
                let arg = args.get(1).cloned().unwrap_or_default();
                Reply::Array(vec![Reply::bulk("pong"), Reply::Bulk(arg)])
            }
            Ping => args.get(1).map_or(Reply::Status("PONG"), |arg| Reply::Bulk(arg.clone())),
            Echo => Reply::Bulk(args[1].clone()),
            Time => {
                let now_ms = self.gateway.host.now_ms();
                let (seconds, micros) = (now_ms / 1000, now_ms % 1000 * 1000);
                Reply::Array(vec![Reply::bulk(seconds.to_string()), Reply::bulk(micros.to_string())])
            }
            Info => self.info(&args[1..]).await,
            Client => {
                let reply = Box::pin(self.client_command(args)).await;
                // Inside `MULTI`, too, other connections must see the new state.
                self.publish_state();
                reply
            }
            Config => Box::pin(self.config(args)).await,
            Slowlog => self.slowlog(args),
            Latency => self.latency(args),
            Wait | Waitaof => self.wait(&args[1..]).unwrap_or_else(|error_reply| error_reply),
            Role => Reply::Array(vec![Reply::bulk("master"), Reply::Integer(0), Reply::Array(Vec::new())]),
            // Every write is on disk before it is acknowledged.
            Lastsave => Reply::Integer((self.gateway.host.now_ms() / 1000) as i64),
            CommandInfo => command_docs::describe(args),
            Cluster => Box::pin(self.cluster_command(args)).await.unwrap_or_else(|error_reply| error_reply),
            Sentinel => Box::pin(self.sentinel_command(args)).await,
            // Every gateway serves every key, so these change nothing.
            Asking | Readonly | Readwrite if self.gateway.discovery.is_some() => Reply::OK,
            Asking | Readonly | Readwrite => Reply::error(NO_CLUSTER),
            _ => return None,
        })
    }

    /// `WAIT numreplicas timeout` and `WAITAOF numlocal numreplicas timeout`. A write is acknowledged only after a
    /// quorum has it on disk, so there is nothing to wait for. The reply counts the copies that this guarantees.
    fn wait(&self, args: &[Bytes]) -> Result<Reply, Reply> {
        let replicas = Reply::Integer(self.gateway.host.smallest_quorum() as i64 - 1);
        let integer = |arg: &Bytes| parse_integer(arg).ok_or_else(|| Reply::error(NOT_AN_INTEGER));
        if let [local, wanted, timeout] = args {
            if !matches!(integer(local)?, 0 | 1) {
                return Err(Reply::error("ERR value is out of range, value must between 0 and 1"));
            }
            if parse_integer(wanted).is_none_or(|wanted| wanted < 0) {
                return Err(Reply::error("ERR value is out of range, must be positive"));
            }
            return timeout_ms(timeout).map(|_| Reply::Array(vec![Reply::Integer(1), replicas]));
        }
        integer(&args[0])?;
        timeout_ms(&args[1]).map(|_| replicas)
    }

    /// The reply to `HELLO` after the protocol version has been negotiated.
    pub(crate) fn hello_reply(&self) -> Reply {
        let protocol = if self.protocol == Protocol::Resp3 { 3 } else { 2 };
        Reply::fields([
            ("server", Reply::bulk("redis")),
            ("version", Reply::bulk(REDIS_VERSION)),
            ("proto", Reply::Integer(protocol)),
            ("id", Reply::Integer(self.connection.id as i64)),
            ("mode", Reply::bulk(self.gateway.mode())),
            ("role", Reply::bulk("master")),
            ("modules", Reply::Array(Vec::new())),
        ])
    }
}
