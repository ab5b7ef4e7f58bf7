//! The public items of `client` in release 0.2.0.

use nodenomad::client;

items! { client: error map here context login NoTransactionName TransactionName BatchOperation BatchSummary
Batcher IDLE_MS LISTENING_MAX Options Context ContextError Cause Error ErrorOutcome Trouble Cas Client
Consistency Expected Found PutOptions ReadOptions Value ClusterMap Listed RangeQuery RangeStream Row
StoredRow IN_FLIGHT_MAX BranchOperation BranchResult Branched Branches Draft Planned Sealed Snapshot
TRANSACTION_KEYS_MAX TRANSACTION_MAX_BYTES TRIES_MAX TRIES_WITHIN TransactionOutcome Txn Watch Change
ChangeKind ChangeSet }
variants! { client::BatchOperation: Put(key value ttl) Delete(key) }
fields! { client::BatchSummary: operations overtaken applied writes stamp }
members! { client::Batcher: push flush finish }
variants! { client::BranchOperation: Get(key) Put(key value ttl) Delete(key) Incr(key by) }
variants! { client::BranchResult: Found Written Deleted(existed) Number }
fields! { client::Branched: held stamp results }
fields! { client::Branches: conditions then otherwise }
variants! { client::Cas: Done(stamp) Failed(found) }
members! { client::Cause: is_foreign }
variants! { client::Cause: Connect(address source) Open(address source) Nameless(address) Call(node source)
NoAnswer(who waited_ms) Failure(node code message) Refused(node reason) FailedAfterDoubt(node)
Garbled(node what) Senseless(what) OtherCluster(node found) NoRoute NoEndpoint NoMember(node) WindowFull
NotTried Partial(applied operations source) Abandoned Key ValueTooLong(bytes max) NotWatched NoTimeToLive
Changed(key) Held(key) Aborted Undecided(name source) TransactionKeys(max) TransactionBytes(max)
TransactionEnded NothingToCommit NoDraft NotANumber(key) SumTooLarge(key) }
fields! { client::Change: key stamp kind }
members! { client::Change: of expired bytes }
variants! { client::ChangeKind: Put(value expires_at_ms) Collection Deleted Expired }
fields! { client::ChangeSet: stamp changes }
members! { client::Client: connect connect_within database get get_with delete incr seen batch batcher range
keys keys_and_pages settle transaction_outcome why_transaction snapshot fresh_snapshot fresh_snapshot_of
if_then_else if_then_else_once begin resume watch versions map refresh newest_map members leader status
monitor node_status audit digest admin open renewed_context certificate }
fields! { client::ClusterMap: version cluster_id }
members! { client::ClusterMap: route route_below shard shards members member }
variants! { client::Consistency: Linearizable Session Stale }
fields! { client::Context: name cluster_id endpoints directory insecure timeout ca cert key }
members! { client::Context: parse connect renewed_by with_identity options }
variants! { client::ContextError: Malformed Identity Nameless Bind Connect }
members! { client::Draft: at snapshot reads keys_read changes is_read_only to_bytes from_bytes }
members! { client::Error: outcome retryable exit_code cause trouble }
variants! { client::Error: Unreachable TimedOut Unknown Conflict Forbidden Invalid Full NotFound TooOld
Damaged Internal }
variants! { client::ErrorOutcome: Failed Unknown }
variants! { client::Expected: Absent Present Value Stamp }
fields! { client::Found: value kind }
fields! { client::Listed: key collection }
fields! { client::Options: transport endpoints exec chance timeout name }
members! { client::Options: new }
variants! { client::Planned: Put(key value) Delete(key) Incr(key by) }
fields! { client::PutOptions: ttl condition }
fields! { client::RangeQuery: range limit reverse options }
members! { client::RangeQuery: new }
fields! { client::ReadOptions: consistency at }
fields! { client::Row: key value stamp expires_at_ms }
members! { client::Sealed: name draft to_bytes from_bytes }
members! { client::Snapshot: at get look_at pages range stored }
fields! { client::StoredRow: key value stamp expires_at_ms kind }
members! { client::StoredRow: bytes }
variants! { client::TransactionOutcome: Committed Aborted Undecided Forgotten }
members! { client::Txn: get look_at rely write remove exists range delete incr commit roll_back draft snapshot
snapshot_of name committed_at }
fields! { client::Value: value stamp expires_at_ms }
members! { client::Watch: told }
items! { client::context: ENDPOINTS_MAX Context ContextError refreshed is_endpoint no_endpoint }
fields! { client::context::Context: name cluster_id endpoints directory insecure timeout ca cert key }
members! { client::context::Context: parse connect renewed_by with_identity options }
variants! { client::context::ContextError: Malformed Identity Nameless Bind Connect }
items! { client::error: Error ErrorOutcome Trouble Cause }
members! { client::error::Cause: is_foreign }
variants! { client::error::Cause: Connect(address source) Open(address source) Nameless(address)
Call(node source) NoAnswer(who waited_ms) Failure(node code message) Refused(node reason)
FailedAfterDoubt(node) Garbled(node what) Senseless(what) OtherCluster(node found) NoRoute NoEndpoint
NoMember(node) WindowFull NotTried Partial(applied operations source) Abandoned Key
ValueTooLong(bytes max) NotWatched NoTimeToLive Changed(key) Held(key) Aborted Undecided(name source)
TransactionKeys(max) TransactionBytes(max) TransactionEnded NothingToCommit NoDraft NotANumber(key)
SumTooLarge(key) }
members! { client::error::Error: outcome retryable exit_code cause trouble }
variants! { client::error::Error: Unreachable TimedOut Unknown Conflict Forbidden Invalid Full NotFound TooOld
Damaged Internal }
variants! { client::error::ErrorOutcome: Failed Unknown }
items! { client::here: Member Here }
fields! { client::here::Here: node member }
trait_members! { client::here::Member: answer }
items! { client::login: LoginError login }
variants! { client::login::LoginError: Refused Foreign(address reason) Unreachable }
items! { client::map: ClusterMap Member Route RouteReplica }
fields! { client::map::ClusterMap: version cluster_id }
members! { client::map::ClusterMap: route route_below shard shards members member }
fields! { client::map::Member: address http zone weight draining }
fields! { client::map::Route: shard range epoch replicas }
fields! { client::map::RouteReplica: replica node voter }
