//! The `PUBSUB` command, which reports the subscriptions of the whole cluster to connections and to scripts.

use bytes::Bytes;
use nodenomad_gateway::channels::{shard_channel, shard_channel_name};
use nodenomad_gateway::{Caller, Denied};
use nodenomad_resp::reply::Reply;

use crate::commands::command_docs::help;
use crate::commands::permissions::no_permission;

/// `PUBSUB CHANNELS [pattern]`, `NUMSUB [channel ...]`, `NUMPAT`, `SHARDCHANNELS`, `SHARDNUMSUB`.
pub async fn run(args: &[Bytes], caller: &Caller) -> Reply {
    let subcommand = args[1].to_ascii_lowercase();
    let is_sharded = subcommand.starts_with(b"shard");
    let node_name = |name: &Bytes| if is_sharded { shard_channel(name) } else { name.clone() };
    let found = match (subcommand.as_slice(), &args[2..]) {
        (b"channels" | b"shardchannels", [] | [_]) => {
            let pattern = args.get(2).cloned().unwrap_or_else(|| Bytes::from_static(b"*"));
            let listed = |channel: Bytes| match shard_channel_name(&channel) {
                name if is_sharded => name,
                name => name.is_none().then_some(channel),
            };
            let found = caller.subscribers(&[], Some(node_name(&pattern))).await;
            found.map(|found| Reply::bulks(found.channels.into_iter().filter_map(listed)))
        }
        (b"numsub" | b"shardnumsub", names) => {
            let channels: Vec<Bytes> = names.iter().map(node_name).collect();
            let pair =
                |(name, count): (&Bytes, u64)| [Reply::Bulk(name.clone()), Reply::Integer(count as i64)];
            let found = caller.subscribers(&channels, None).await;
            found.map(|found| Reply::Array(names.iter().zip(found.counts).flat_map(pair).collect()))
        }
        (b"numpat", []) => {
            caller.subscribers(&[], None).await.map(|found| Reply::Integer(found.patterns as i64))
        }
        (b"help", []) => Ok(help("pubsub")),
        _ => Ok(Reply::unknown_subcommand("PUBSUB", &args[1])),
    };
    found.unwrap_or_else(|Denied| no_permission(caller, &format!("pubsub {}", subcommand.escape_ascii())))
}
