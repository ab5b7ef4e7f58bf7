//! Metrics of the requests that a node serves or rejects.

use nodenomad_machine::process::udp_drops;
use nodenomad_net::transport::Class;

use super::metric::MetricKind::{Counter, Gauge, Histogram};
use super::metric::{Metric, labeled, unlabeled};

pub(super) const METRICS: &[Metric] = &[
    labeled(
        Histogram,
        ("nodenomad_request_seconds", "operation"),
        "Latency of client requests, including failed ones",
        "if `nodenomad_shard_write_seconds` or `nodenomad_shard_read_seconds` is high too, check \
         `nodenomad_wal_sync_seconds` and `nodenomad_raft_append_seconds`; otherwise check the CPU",
        |scrape, out| {
            scrape.requests.counts.seconds().try_for_each(|(name, seconds)| out.with_label(name, seconds))
        },
    ),
    labeled(
        Counter,
        ("nodenomad_request_failures_total", "code"),
        "Client requests that failed, by error code",
        "`not_leader` and `wrong_shard` are normal after cluster changes; `full`: check disk space; `busy`: \
         check the queues; `internal`: check the node's log",
        |scrape, out| {
            scrape.requests.counts.failures().try_for_each(|(name, count)| out.with_label(name, count))
        },
    ),
    labeled(
        Counter,
        ("nodenomad_calls_total", "call"),
        "Accepted calls and streams, by kind",
        "many `ballot` calls indicate elections; many `append` calls are normal on a node that leads no shard",
        |scrape, out| {
            scrape.requests.counts.calls().try_for_each(|(name, count)| out.with_label(name, count))
        },
    ),
    unlabeled(
        Counter,
        "nodenomad_relayed_calls_total",
        "Calls that this node has forwarded between two members that cannot reach each other",
        "a link between two other nodes is down; check that firewalls pass UDP in both directions",
        |scrape, out| out.value(scrape.requests.counts.relayed.get()),
    ),
    labeled(
        Counter,
        ("nodenomad_rejected_total", "reason"),
        "Incoming connections and requests that were rejected, by reason",
        "`forbidden`, `frame`, `identity`, `handshake`, `join`: an unauthorized peer or an incompatible \
         version, which the node's log names; `redis`: the same, or a remote connection without TLS; \
         `overload`, `connections`, `http`: a limit in limits.md was reached",
        |scrape, out| {
            let (counts, served, transport) = (&scrape.requests.counts, &scrape.served, &scrape.transport);
            out.with_label("handshake", transport.handshake.get())?;
            out.with_label("identity", transport.identity.get())?;
            out.with_label("connections", transport.crowd.get())?;
            out.with_label("frame", served.malformed.get())?;
            out.with_label("answers_not_taken", served.not_taken.get())?;
            out.with_label("forbidden", counts.forbidden.get())?;
            out.with_label("undecodable", counts.undecodable.get())?;
            out.with_label("join", counts.joins_refused.get())?;
            out.with_label("overload", counts.overload.get())?;
            out.with_label("redis", counts.redis.rejected.get())?;
            out.with_label("http", scrape.http_refused.get().map_or(0, |refused| refused.get()))
        },
    ),
    unlabeled(
        Gauge,
        "nodenomad_admission_waiting",
        "Client requests that wait for their turn",
        "above 0 for long: clients send more than a shard can serve; `nomad top` shows which shard",
        |scrape, out| out.value(scrape.requests.admission.waiting()),
    ),
    labeled(
        Counter,
        ("nodenomad_admission_refused_total", "reason"),
        "Client requests that admission control refused, by reason; they changed nothing",
        "`deadline`: the request could not have finished within its timeout; `share`: the caller had too many \
         requests waiting; add nodes, or limit a heavy user with `nomad clients`",
        |scrape, out| {
            out.with_label("deadline", scrape.requests.admission.refused_late.get())?;
            out.with_label("share", scrape.requests.admission.refused_share.get())
        },
    ),
    unlabeled(
        Counter,
        "nodenomad_slow_requests_total",
        "Reads and writes that took longer than the setting `slow_ms`",
        "`nomad debug slow` shows in which stage they spent their time",
        |scrape, out| out.value(scrape.requests.slow_log.slow.get()),
    ),
    unlabeled(
        Counter,
        "nodenomad_traces_dropped_total",
        "Slow or traced requests whose spans did not reach the OpenTelemetry collector",
        "the collector is unreachable or too slow; the node's log has the error",
        |scrape, out| out.value(scrape.requests.slow_log.not_exported.get()),
    ),
    unlabeled(
        Counter,
        "nodenomad_audit_lost_total",
        "Lines of the audit log that could not be written",
        "the disk is full or failing, or events arrive faster than they can be written; the node's log \
         shows which",
        |scrape, out| out.value(scrape.requests.audit.lost()),
    ),
    unlabeled(
        Counter,
        "nodenomad_transaction_commits_total",
        "Transactions that this node has committed for its clients",
        "shows the transaction throughput",
        |scrape, out| out.value(scrape.requests.transactions.counts().0),
    ),
    labeled(
        Counter,
        ("nodenomad_transaction_aborts_total", "cause"),
        "Aborted transactions, by cause; they changed nothing, and most are retried",
        "many `changed` or `held`: write contention (`nomad doctor` lists the most contended keys); \
         `silent`: failed nodes; `unreachable`: shards without a leader",
        |scrape, out| {
            scrape
                .requests
                .transactions
                .counts()
                .1
                .try_for_each(|(cause, count)| out.with_label(cause, count))
        },
    ),
    unlabeled(
        Counter,
        "nodenomad_handler_panics_total",
        "Calls and streams whose handler panicked; their connections were closed",
        "any panic is a bug in NodeNomad; report it with the node's log",
        |scrape, out| out.value(scrape.served.panics.get()),
    ),
    labeled(
        Gauge,
        ("nodenomad_connections", "class"),
        "Open incoming connections, by class",
        "at the limit (see limits.md), new connections are rejected",
        |scrape, out| {
            Class::ALL.into_iter().try_for_each(|class| {
                let open = scrape.served.open(class).get();
                out.with_label(format!("{class:?}").to_lowercase(), u64::try_from(open).unwrap_or(0))
            })
        },
    ),
    labeled(
        Counter,
        ("nodenomad_network_bytes_total", "direction"),
        "Payload bytes of UDP datagrams exchanged with nodes and clients",
        "near the network's capacity: check for snapshot transfers (`nodenomad_snapshot_bytes_total`) or \
         large values",
        |scrape, out| {
            out.with_label("sent", scrape.transport.sent_bytes.get())?;
            out.with_label("received", scrape.transport.received_bytes.get())
        },
    ),
    unlabeled(
        Counter,
        "nodenomad_udp_dropped_total",
        "Incoming datagrams that the kernel dropped, mostly because the socket's buffer was full (Linux only)",
        "raise `net.core.rmem_max` to 4 MiB and restart the node; if drops continue, check for CPU starvation",
        |scrape, out| udp_drops(scrape.udp_address).map_or(Ok(()), |drops| out.value(drops)),
    ),
    unlabeled(
        Gauge,
        "nodenomad_requests_in_flight",
        "Client requests in progress",
        "at the limit (see limits.md), new requests fail with `busy`; find out which requests are slow",
        |scrape, out| out.value(scrape.requests.limiter.in_progress().0),
    ),
    unlabeled(
        Gauge,
        "nodenomad_requests_in_flight_bytes",
        "Total body size of the client requests in progress",
        "at the limit (see limits.md), new requests fail with `busy`; find out which requests are slow",
        |scrape, out| out.value(scrape.requests.limiter.in_progress().1),
    ),
    unlabeled(
        Gauge,
        "nodenomad_answers_waiting_bytes",
        "Bytes of large responses that clients have not read yet",
        "clients are requesting much data and reading it slowly",
        |scrape, out| out.value(scrape.requests.limiter.buffered_response_bytes()),
    ),
    labeled(
        Histogram,
        ("nodenomad_redis_command_seconds", "kind"),
        "Latency of commands at this node's Redis gateway; the count gives the command rate",
        "`transaction` much higher than `write`: transactions have many keys or are contended; all kinds \
         high: see `nodenomad_request_seconds`",
        |scrape, out| {
            scrape
                .requests
                .counts
                .redis
                .seconds()
                .try_for_each(|(kind, seconds)| out.with_label(kind, seconds))
        },
    ),
    labeled(
        Counter,
        ("nodenomad_redis_errors_total", "code"),
        "Error replies of the Redis gateway, by error code (the reply's first word)",
        "`loading`: shards without a leader; `tryagain`: write contention; `uncertain`: the command's \
         outcome is unknown; `noauth`, `wrongpass`, `noperm`: `nomad audit` shows the client",
        |scrape, out| {
            scrape.requests.counts.redis.errors().try_for_each(|(code, count)| out.with_label(code, count))
        },
    ),
    unlabeled(
        Counter,
        "nodenomad_redis_forwarded_commands_total",
        "Redis commands that the shard's leader executed for this node",
        "other nodes lead the shards; clients that connect to the leader save two round trips",
        |scrape, out| out.value(scrape.requests.counts.redis.forwarded.get()),
    ),
    unlabeled(
        Counter,
        "nodenomad_redis_forwards_resolved_total",
        "Batches of forwarded Redis commands whose outcome this node had to request from the shard",
        "a leader failed or lost its connection during a commit",
        |scrape, out| out.value(scrape.requests.counts.redis.forwards_resolved.get()),
    ),
    unlabeled(
        Gauge,
        "nodenomad_redis_connections",
        "Open connections to the Redis gateway",
        "at the limit (see limits.md), new connections are rejected",
        |scrape, out| out.value(scrape.requests.counts.redis.open()),
    ),
    labeled(
        Counter,
        ("nodenomad_http_responses_total", "status"),
        "Responses of the HTTP gateway, REST and gRPC, by the status that REST uses",
        "`503`: a shard has no quorum, or the node is overloaded; `504`: a write has an unknown outcome",
        |scrape, out| {
            scrape
                .requests
                .counts
                .http
                .responses()
                .try_for_each(|(status, count)| out.with_label(status, count))
        },
    ),
    unlabeled(
        Gauge,
        "nodenomad_http_connections",
        "Open connections to the HTTP gateway",
        "a steady rise means that a client leaks connections",
        |scrape, out| out.value(scrape.requests.counts.http.connections.get().unsigned_abs()),
    ),
    unlabeled(
        Gauge,
        "nodenomad_http_change_streams",
        "Open change streams and subscriptions of the HTTP gateway, REST and gRPC",
        "a steady rise means that a client leaks streams",
        |scrape, out| out.value(scrape.requests.counts.http.streams.get().unsigned_abs()),
    ),
];
