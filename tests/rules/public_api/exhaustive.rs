//! The fields and variants of the exhaustive types of release 0.3.0. A type that grows would break
//! struct literals and `match` expressions, so it fails to compile here. Add a method or a new type instead.
//!
//! `.ci/signatures` generates this file from the release. Do not edit it.

use nodenomad::{client, graph, model, net, query, sql};

all_variants! { client::BatchOperation: Put(key value ttl) Delete(key) }
all_fields! { client::BatchSummary: operations overtaken applied writes stamp }
all_variants! { client::BranchOperation: Get(key) Put(key value ttl) Delete(key) Incr(key by) }
all_fields! { client::BranchOutcome: held stamp results }
all_variants! { client::BranchResult: Found(0) Written Deleted(existed) Number(0) }
all_fields! { client::Branches: conditions then otherwise }
all_variants! { client::Cas: Done(stamp) Failed(found) }
all_variants! { client::Cause: Connect(address source) Open(address source) Nameless(address) Call(node
source) NoAnswer(who waited_ms) Failure(node code message) Refused(node reason) FailedAfterDoubt(node)
Garbled(node what) Senseless(what) OtherCluster(node found) NoRoute NoEndpoint NoMember(node) WindowFull
NotTried Partial(applied operations source) Abandoned Key(0) ValueTooLong(bytes max) NotWatched NoTimeToLive
Changed(key) Held(key) Aborted Undecided(name source) TransactionKeys(max) TransactionBytes(max)
TransactionEnded NothingToCommit NoDraft NotANumber(key) SumTooLarge(key) }
all_fields! { client::Change: key stamp kind }
all_variants! { client::ChangeKind: Put(value expires_at_ms) Collection Deleted Expired }
all_fields! { client::ChangeSet: stamp changes }
all_variants! { client::Consistency: Linearizable Session Stale }
all_fields! { client::Context: name cluster_id endpoints directory insecure timeout ca cert key }
all_variants! { client::ContextError: Malformed(0) Identity(0) Nameless(0) Bind(0) Connect(0) }
all_variants! { client::Error: Unreachable(0) TimedOut(0) Unknown(0) Conflict(0) Forbidden(0) Invalid(0)
Full(0) NotFound(0) TooOld(0) Damaged(0) Internal(0) }
all_variants! { client::ErrorOutcome: Failed Unknown }
all_variants! { client::Expected: Absent Present Value(0) Stamp(0) }
all_fields! { client::FoundRow: value kind }
all_fields! { client::ListedKey: key collection }
all_fields! { client::Options: transport endpoints exec chance timeout name }
all_fields! { client::Overlay: rows seen pending }
all_fields! { client::ParseTransactionNameError:  }
all_variants! { client::PlannedWrite: Put(key value) Delete(key) Incr(key by) }
all_fields! { client::PutOptions: ttl condition }
all_fields! { client::RangeQuery: range limit reverse options }
all_fields! { client::ReadOptions: consistency at }
all_fields! { client::Row: key value stamp expires_at_ms }
all_fields! { client::Scan: ranges program reverse options parallel }
all_fields! { client::ScanPage: rows groups shard rows_read bytes_read not_json }
all_fields! { client::ScanRange: range tag limit }
all_fields! { client::StoredRow: key value stamp expires_at_ms kind }
all_fields! { client::TraceParent: trace_id span_id sampled }
all_variants! { client::TransactionOutcome: Committed(0) Aborted Undecided Forgotten }
all_fields! { client::Value: value stamp expires_at_ms }
all_variants! { client::WriteState: Committed(stamp number) Accepted(copies) }
all_variants! { client::context::FileError: Read(path source) Invalid(path source) Write(path source) }
all_fields! { client::local_node::Delegation: authorizer timeout timeout_per_mib }
all_fields! { client::local_node::LocalNode: node member }
all_variants! { client::login::LoginError: Refused(0) Foreign(address reason) Unreachable(0) }
all_fields! { client::map::Member: address http zone weight draining }
all_fields! { client::map::Route: shard range epoch replicas }
all_fields! { client::map::RouteReplica: replica node voter }
all_fields! { client::schema::AppliedSchema: schema changes is_new_version }
all_fields! { client::schema::ApplyOptions<'static>: expected_version progress }
all_fields! { client::schema::Change: subject description impact }
all_fields! { client::schema::CheckReport: rows entries invalid_rows wrong_entries examples }
all_fields! { client::schema::DefinitionError: location message hint }
all_fields! { client::schema::EdgeType: from to order_by shape }
all_fields! { client::schema::Finding: key problem }
all_fields! { client::schema::GraphSchema: open vertices edges }
all_variants! { client::schema::Impact: None Build Check NoEdges(0) Refused }
all_fields! { client::schema::MigrationPreview: changed examples report }
all_variants! { client::schema::Phase: Fencing Checking Indexing Cleaning Migrating }
all_fields! { client::schema::RowChange: key before after }
all_fields! { client::schema::Schema: name prefix layout indexes }
all_variants! { client::schema::SchemaError: Request(0) Definition(0) NotFound(0) Conflict(expected found
changes) NotInForce Impossible(0) Rows(rows examples) Migration(key reason) }
all_fields! { client::schema::SchemaPlan: current next changes }
all_fields! { client::schema::Shape: types choices number length count items properties required is_closed }
all_fields! { client::schema::StoredSchema: record schema }
all_fields! { client::schema::Violation: path problem }
all_fields! { client::types::Observed<()>: value seen pending }
all_fields! { graph::Budget: edges bytes time }
all_fields! { graph::CheckReport: vertices edges problems examples repaired pending_deletions }
all_fields! { graph::Degree: id incoming outgoing }
all_variants! { graph::Deletion: Absent Done Pending }
all_variants! { graph::Direction: Out In Both }
all_fields! { graph::Edge: id properties expires_at_ms }
all_fields! { graph::EdgeId: from edge_type to rank }
all_fields! { graph::EdgeSelection: direction types filter newest }
all_variants! { graph::Element: Vertex(0) Edge(0) }
all_fields! { graph::GraphOptions: order }
all_variants! { graph::Limit: Edges(0) Bytes(0) Time(0) }
all_fields! { graph::Neighbor: id depth edge vertex }
all_fields! { graph::OverBudget: limit step highest_degree }
all_fields! { graph::Page<()>: items end has_more }
all_fields! { graph::Path: vertices edges }
all_fields! { graph::RecordDefaults: label edge_type }
all_fields! { graph::Stats: vertices edges bytes labels types highest_degrees pending_deletions }
all_fields! { graph::Vertex: id label properties }
all_fields! { graph::cypher::StepReport: description edges matches time }
all_variants! { graph::cypher::Value: Null Bool(0) Integer(0) Float(0) Text(0) List(0) Map(0) Vertex(0)
Edge(0) Path(0) }
all_variants! { model::access::AccessError: Name(0) Verb(0) Prefix(0) System Rules Full(most what) BuiltIn(0)
}
all_fields! { model::access::Rule: verb prefix }
all_fields! { model::access::User: record rights }
all_variants! { model::access::Verb: Read Write Monitor Operate Config Access }
all_variants! { model::access::directory::CredentialOwner<'static>: Node(0) User(0) }
all_fields! { model::admission::CallerId: class user connection }
all_fields! { model::admission::Load: running position }
all_variants! { model::admission::Overload: Deadline(needed_us) Share }
all_fields! { model::admission::Position: turns of_user of_connection }
all_variants! { model::admission::TrafficClass: Client Member Background }
all_fields! { model::assign::CandidateNode: node zone weight }
all_fields! { model::assign::ShardPlacement: ring_position nodes stays }
all_fields! { model::assign::Share: exact low high }
all_fields! { model::backup::Backups: holds schedule last log restored }
all_fields! { model::capacity::DiskGrowth: bytes_per_ms observed_ms }
all_fields! { model::capacity::NodeUsage: data_bytes spare_bytes growth busy_processors processors }
all_variants! { model::capacity::Resource: Disk Processors }
all_fields! { model::checksum::Checksum: rows digest }
all_variants! { model::class::Conflict: Last Keep Merge(0) }
all_variants! { model::class::Evict: No Lru Lfu }
all_fields! { model::class::EvictionPlan: cutoff bytes }
all_variants! { model::class::Placement: Balanced Performance Durability Cost }
all_variants! { model::class::Preset: Ephemeral Computational Session Persistent }
all_variants! { model::class::Reads: Linearizable Session Stale }
all_fields! { model::class::ShardUsage: keys bytes quantiles }
all_fields! { model::class::Span: range owner }
all_variants! { model::class::Storage: Memory Disk Cold }
all_variants! { model::class::Tier: Fixed Auto }
all_variants! { model::class::Writes: Ordered Available }
all_fields! { model::cluster_time::ClockReading: counter_ms wall_ms }
all_variants! { model::cluster_time::ClusterTime: New Known(offset_ms) }
all_fields! { model::cluster_time::TimeSample: asked_ms heard_ms time_ms wall_ms }
all_fields! { model::collection::Changes: head pages }
all_variants! { model::collection::CollectionError: Missing(0) Damaged(0) }
all_variants! { model::collection::End: First Last }
all_variants! { model::collection::Kind: Hash Set List SortedSet Stream }
all_fields! { model::collection::Sizes: head_bytes page_bytes apart_bytes }
all_fields! { model::collection::consumer_groups::PendingEntry: id consumer delivered_ms deliveries }
all_fields! { model::collection::stream::Id: ms sequence }
all_variants! { model::config::Allowed: OneOf(0) Between(0 1) ZeroOrBetween(0 1) }
all_variants! { model::config::ConfigError: Unknown(name suggestion) Unreadable(name value expected)
NotAllowed(name value expected) }
all_fields! { model::config::Settings: replicas retention_ms slow_ms value_max_bytes silent_after_ms
memtable_bytes log_keep_bytes disk_reserve_bytes heartbeat_ms hibernate_after_ms undo_window_ms
migration_bytes_per_s max_concurrent_migrations rebalance migration_keep_p99_ms balance_leaders
follow_workload_after_ms follow_workload_percent follow_workload_round_trip_ms split_bytes split_per_s
merge_after_ms cold_after_ms cold_return_after_ms cold_move_interval_ms upgrade_settle_ms
member_certificate_ms client_certificate_ms redis_keyspace_events }
all_variants! { model::config::Unit: Count Milliseconds Bytes }
all_fields! { model::dedup::DedupTableSize: clients outcomes }
all_variants! { model::dedup::DedupVerdict: Fresh Repeat(0) Refused(0) }
all_variants! { model::evaluate::ApplyError<()>: UnknownRules(found) Malformed Rows(0) }
all_fields! { model::evaluate::LockHolder: id home since }
all_fields! { model::evaluate::MergeIngest: attempt after rest }
all_fields! { model::evaluate::ShardState: shard range epoch highest_stamp ceiling watermark repeats birth
frozen_by attempts_over tier taking version txns fence }
all_fields! { model::evaluate::SplitChild: child membership leader }
all_variants! { model::evaluate::TxnStatus: Committed(0) Aborted Undecided Forgotten }
all_variants! { model::evaluate::WriteError: Count Key(0) KeyTwice NoChange }
all_fields! { model::feed::ChangePage: changes settled }
all_fields! { model::feed::VersionPage: versions next }
all_fields! { model::feed::VersionQuery: range start_stamp after upto }
all_variants! { model::fence::FenceError: Prefix Overlap(0) TooManyGuards TooManyPending }
all_variants! { model::fence::GuardError: Guarded(key guard) StaleClaim }
all_fields! { model::fence::ShardFence: number raised_at }
all_fields! { model::forecast::PredictedChange: shard from to reason margin }
all_variants! { model::formation::decision::Decision: Join(0) Found(0) Wait(0) }
all_fields! { model::formation::decision::Founding: version directories }
all_fields! { model::formation::decision::JoinTarget: cluster_id address key_hash }
all_variants! { model::formation::decision::Origin: Listed Shared Caller }
all_fields! { model::formation::decision::Probe: name address origin answer }
all_variants! { model::formation::lifecycle::Step: Open Remove(0) Finish(0) Cancel(0) }
all_variants! { model::formation::reason::Silence: Unresolved NoAnswer OtherSecret Unsupported }
all_variants! { model::formation::reason::WaitReason: SeveralClusters(0) OtherCluster(0 1 2) NotAdmitted(0 1
2) Promised(0) SharedName(0) NoMemberOnLan(0) Absent(present total missing) NotEmpty(0) Expects(0 1)
SameDirectory(0 1) NotListed OtherList(0 1) TooFew Unauthorized(0) NoCommonVersion Listening PeerWaits(0 1)
Founder(0) }
all_variants! { model::formation::secret::RotationError: Malformed Revoked }
all_variants! { model::formation::standing::Hold: NoMetadata Unchecked Behind(0) Closed(members founders) }
all_fields! { model::formation::standing::Survey: polled complete highest_node }
all_variants! { model::history::Action: Get(found) Put(value) Delete(existed) Cas(expected value told) Incr(by
sum) }
all_variants! { model::history::Anomaly: Diverged(list) Strange(list element) AbortedRead(list element)
PartRead(list element) Circle(kind transactions) }
all_variants! { model::history::CasOutcome: Done Failed(found) Unknown }
all_variants! { model::history::CycleKind: Writes Reads OneUnseen Unseen Time }
all_fields! { model::history::Operation: client begin end action }
all_variants! { model::history::Outcome: Committed Aborted Unknown }
all_fields! { model::history::Transaction: begin end outcome reads appends }
all_variants! { model::history::Verdict: Linearizable Impossible(operation state) Undecided }
all_fields! { model::id::MigrationId: 0 }
all_fields! { model::id::NodeId: 0 }
all_fields! { model::id::PlanId: 0 }
all_fields! { model::id::ReplicaId: 0 }
all_fields! { model::id::ShardId: 0 }
all_fields! { model::incarnation::Incarnation: number drawn log began_at reaches }
all_variants! { model::job::JobReason: NoLeader Uncommitted CatchingUp(replica entries) Silent(0) Gone(0)
Damaged(0) Outrun(0) Retired(0) NoQuorum Differs(0) Split Verifying Preparing Making(0) Trimming(0) TooLarge
Slow Paused Cancelled Window(left_ms) Changed Malformed }
all_fields! { model::job::membership_change::Observation: membership applied_index last_index epoch matched
alive gone damaged outrun retired leader asked_index words now_ms }
all_variants! { model::job::membership_change::Step: AddLearner(0) ChangeVoters(0) RemoveMember(0) Verify
HandOver(0) Wait(0) Advance(0) Back(0) Finish(replicas epoch retired) Abandon(reason retired) }
all_fields! { model::job::merge::MergeShardStatus: membership applied_index epoch frozen_by attempts_over
taking taking_all stored_bytes has_birth }
all_variants! { model::job::merge::MergeSide: Left Right }
all_fields! { model::job::merge::MergeStatus: left right left_job right_job tidy same alive gone damaged
now_ms }
all_variants! { model::job::merge::Step: Wait(0) Check(index) StandStill Freeze Copy Compare Decide TakeOver
Record(epoch) GiveUp(0) ForgoRight ForgoLeft End(0) }
all_variants! { model::job::migration::MigrationAction: Pause Resume Cancel Undo Keep }
all_variants! { model::job::migration::MigrationRefusal: NoShard(0) NoNode(0) Votes(shard node) NoVote(shard
from nodes) Reelected(shard from to) NoMember(node state) Silent(node silent_ms) There(shard node)
NotThere(shard from nodes) NoRoom(shard node needed_bytes free_bytes) Together(shard node other zone)
Policy(shard node rule) Required(0) NoQuorum(shard alive voters) Moving(0 1) Busy(shard reason) TooMany
NotUnderWay(0) CutOver(0) NotCutOver(0) GoingBack(0) Drains(id node) WindowOver(0) }
all_fields! { model::job::migration::MoveRequest: shard from to force keep_p99_us }
all_variants! { model::job::migration::Stage: Prepare Transfer Verify Update Cleanup }
all_variants! { model::job::plan::PlanRefusal: Empty TooLong(0) Twice(0) Changed Another(0) Move(number
refusal) NoPlan(0) }
all_variants! { model::job::plan::PlanStep: Begin(index proposed) Rewrite(0) Close(0) Wait(0) }
all_variants! { model::job::plan::PlannedMoveStatus: UnderWay Served Ended(0) Forgotten }
all_fields! { model::job::split::SplitStatus: membership applied_index epoch birth alive gone damaged made
prepared now_ms }
all_variants! { model::job::split::Step: Wait(0) Split Fence Record(epoch) Settle End Abandon(0) }
all_fields! { model::job::verify::DigestReport: applied_index asked_index digest }
all_variants! { model::job::verify::Verdict: Same Differs Split Wait Ask }
all_variants! { model::key::KeyError: Empty TooLong(bytes) Keyspace }
all_fields! { model::key::KeyRange: start end }
all_variants! { model::label::LabelError: Malformed(0) Repeated(0) Absent(0) TooMany }
all_fields! { model::latency::Scale: first_us doublings }
all_fields! { model::leadership::LeaderTransfer: shard from to heir }
all_variants! { model::leadership::LeadershipRefusal: NoShard(0) NoNode(0) NotThere(shard node voters)
Learner(shard node voters) Silent(node silent_ms) Damaged(shard node) }
all_fields! { model::leadership::ShardLoad: shard leader per_s stays }
all_fields! { model::load_history::InvalidWindow:  }
all_fields! { model::load_history::Resolution: step_ms kept_ms }
all_fields! { model::load_history::Window: start_ms step_ms points }
all_fields! { model::locality::Locality<'static>: region zone }
all_variants! { model::map::CoverageProblem: Gap(0) Overlap(first second range) Empty(0) }
all_fields! { model::map::MapError: key source }
all_fields! { model::map::Node: id quic http zone weight joined_at_ms state meta_replica versions }
all_variants! { model::map::NodeState: Member Draining Left }
all_variants! { model::map::RecordError: Decode(0) Key(0) Text Misfiled NodeState(0) Role Class(0) }
all_fields! { model::map::Replica: id node role }
all_variants! { model::map::Role: Voter Learner }
all_fields! { model::map::Shard: id range epoch replicas ring_position by_itself }
all_variants! { model::membership::MembershipAction: Drain Undrain Remove }
all_variants! { model::membership::MembershipRefusal: NoNode(0) Left(0) Last(0) Fewer(node left replicas)
Class(node problem) Holds(node replicas) Quorum(node shard alive voters) }
all_fields! { model::memory::Budgets: memtables page_cache log_cache change_feeds memory_tier requests
responses messages gateway_requests gateway_execution gateway_scripts gateway_connections }
all_fields! { model::placement::Limits: jobs migrations kept jobs_per_node }
all_fields! { model::placement::Liveness: silence_ms damaged room_bytes stored_bytes unfit hears }
all_fields! { model::placement::Policy: copies strategy label cold spill }
all_fields! { model::placement::Problem: prefix missing_nodes text hint }
all_fields! { model::placement::Proposal: shard add remove voters add_votes reason }
all_variants! { model::placement::Reason: Meta Retired Damaged Repair Leave Drain Promote Grow Shrink
Rebalance Move Class }
all_variants! { model::row::Expiry: Forever Until(0) For(ms) }
all_fields! { model::row::PendingVersion: value life kind }
all_variants! { model::row::RowKind: Value Collection Page }
all_fields! { model::row::Version: stamp expires_at value kind }
all_variants! { model::script::Condition: Is(key value) Absent(key) Exists(key) Version(key at) }
all_fields! { model::script::Environment: variables lines_before }
all_fields! { model::script::Script: steps warnings }
all_variants! { model::script::ScriptCommand: Get(key) Put(key value) Del(key) Incr(key by) Range(start end)
If(conditions then otherwise) }
all_fields! { model::script::ScriptError: place what unfinished }
all_fields! { model::script::SourcePosition: line column }
all_fields! { model::script::Step: place act }
all_fields! { model::script::Warning: position word reason }
all_fields! { model::sizing::ShardSize: shard live_bytes per_s stays }
all_variants! { model::sizing::SplitReason: Size Load }
all_variants! { model::stages::Milestone: Received Admitted Confirmed Queued Proposed Synced Committed Applied
Answered }
all_variants! { model::state::MigrationState: Running Paused Waiting Done RolledBack Undone Failed Unknown }
all_variants! { model::state::NodeCondition: Up Draining Silent Leaving Unknown }
all_variants! { model::state::ReplicaState: Leader Follower Learner Candidate Recovering Failed Damaged
Stopped Missing Silent Unknown }
all_variants! { model::system::Counter: Node Shard Replica Job }
all_fields! { model::system::CounterError: found }
all_variants! { model::system::Listing: Config Holds Jobs Migrations Nodes Plans Retired Scripts Shards Views
Tokens }
all_variants! { model::system::SystemKey: Access BackupSchedule BackupLog BackupRuns Class(0) ClassesVersion
ClusterId ClusterVersion Config(0) ConfigHistory Fence Formation Hold(0) LastBackup LastRestore Next(0) Job(0)
Labels(0) Migration(0) Node(0) Plan(0) Retired(0) Role(0) Schema(0) SchemaVersion(0 1) Script(0) SealedCa
Credential(0) Shard(0) Tier(0) Token(0) User(0) View(0) }
all_variants! { model::text::Encoding: Utf8 Utf16Le Utf16Be Utf32Le Utf32Be }
all_variants! { model::text::TextError: Malformed(0) NotUtf8(line byte) }
all_variants! { model::tier::ShardTier: Disk Closing Memory }
all_fields! { model::tier::TierState: tier since_epoch splits last_split }
all_fields! { model::tiering::RequestCount: shard replica requests total uptime_ms }
all_fields! { model::time::ClockTooFarAhead: ahead_ms }
all_fields! { model::time::Timestamp: 0 }
all_fields! { model::timeline::Problem: text is_failure shard node }
all_variants! { model::token::Accepted: Repeat(node) Fresh(node record) }
all_variants! { model::token::TokenError: Unknown Expired UsedUp Damaged }
all_variants! { model::txn::KeyAccess: Look Change Remove }
all_variants! { model::txn::KeyRequirement: There Unchanged }
all_fields! { model::txn::LockConflict: key by }
all_variants! { model::txn::ReadDependency: Key(0 1) Span(0) }
all_fields! { model::txn::TxnId: begin client sequence }
all_fields! { model::txn::TxnOutcome: committed_at open }
all_fields! { model::txn::UnresolvedParts: home others }
all_fields! { model::txn::WriteIntent: by since draft }
all_fields! { model::version::ClusterVersion: 0 }
all_variants! { model::version::UpgradeStage: Newest Lacking(next members) Held(next) Ready(next) }
all_fields! { model::version::VersionRange: lowest highest }
all_fields! { model::why::ClusterFacts<'static>: map settings liveness leaders waits clocks now_ms }
all_fields! { model::why::NodeClock: ahead_ms stamps_ahead_ms }
all_variants! { model::why::transaction::AbortReason: Changed(0) Held(0) Condition Silent Unreachable Refused
}
all_fields! { model::why::transaction::LockSummary: shard first keys held_ms }
all_fields! { model::why::transaction::TxnFacts: state carried_out_by awaited waits locks because }
all_variants! { model::why::transaction::TxnState: Committed(0) Aborted Undecided Forgotten NobodyTells(shard)
}
all_fields! { model::wire::Abort: home }
all_fields! { model::wire::AbortMerge: attempt }
all_fields! { model::wire::AccessRecord: enforced }
all_fields! { model::wire::Alert: is_failure until_ms is_open }
all_fields! { model::wire::Applied: results otherwise results_left_out }
all_fields! { model::wire::Attribution: user at_ms }
all_fields! { model::wire::AuthorityRecord: certificate_der key_der next_certificate_der next_key_der
next_signs past_certificate_der past_until_ms links_der }
all_fields! { model::wire::BackupDone: place id at ended_at_ms bytes failed oldest_ms }
all_fields! { model::wire::BackupLog: place keep_ms since upto failed }
all_fields! { model::wire::BackupRun: id kind state place user started_at_ms updated_at_ms bytes total_bytes
keys failed }
all_variants! { model::wire::BackupRunKind: RunUnspecified RunBackup RunScheduledBackup RunRestore }
all_variants! { model::wire::BackupRunState: RunRunning RunDone RunFailed }
all_fields! { model::wire::BackupRuns: runs }
all_fields! { model::wire::BackupSchedule: place every_ms keep bytes_per_s }
all_fields! { model::wire::Batch: stamp ceiling watermark writes steps }
all_fields! { model::wire::CachedOutcome: sequence outcome }
all_fields! { model::wire::CandidateState: directory versions founders confirmed within_deadline single_node
expected_cluster joining obstacle promised }
all_fields! { model::wire::Check:  }
all_fields! { model::wire::ClassList: classes version }
all_fields! { model::wire::ClassRecord: prefix class options }
all_fields! { model::wire::Client: client lowest_awaited touched since remembered }
all_fields! { model::wire::Close: transactions }
all_fields! { model::wire::Condition: kind }
all_fields! { model::wire::ConditionFailed: operation present stamp value value_left_out }
all_fields! { model::wire::Conflict: key with }
all_variants! { model::wire::CredentialKind: CredentialUnspecified CredentialKey CredentialToken
CredentialPassword }
all_fields! { model::wire::CredentialRecord: id user node kind hash password created_at_ms expires_at_ms
obtained_by }
all_fields! { model::wire::Decide: part home above ends_at_ms others otherwise }
all_fields! { model::wire::Delete:  }
all_variants! { model::wire::Direction: Forward Paused Back Undo Keep }
all_fields! { model::wire::Ended: committed_at }
all_fields! { model::wire::EndedTransaction: id committed_at home others }
all_fields! { model::wire::Entry: rules kind }
all_fields! { model::wire::FenceMark: number owner since }
all_fields! { model::wire::FenceRecord: number guards pending }
all_fields! { model::wire::FieldName: label field }
all_fields! { model::wire::FormationRecord: founders open secret_key previous_key previous_until_ms
revoked_keys names replacements }
all_fields! { model::wire::Freeze: attempt }
all_fields! { model::wire::Genesis: start end stamp }
all_fields! { model::wire::Get:  }
all_fields! { model::wire::Guard: prefix owner since }
all_fields! { model::wire::HeldKey: key value deleted expires_at ttl_ms since kind }
all_fields! { model::wire::HeldPart: id home since keys relies_on }
all_fields! { model::wire::HoldRecord: since until_ms }
all_fields! { model::wire::Identity: client sequence first_seen lowest_awaited }
all_fields! { model::wire::IncomingMerge: attempt after rest }
all_fields! { model::wire::Increment: by canonical ttl_ms }
all_fields! { model::wire::IndexRecord: id label field unique ready_at }
all_fields! { model::wire::Ingest: attempt after rows rest version }
all_variants! { model::wire::JobPhase: JobUnspecified JobLearn JobPromote JobRemove JobDone JobVerify }
all_fields! { model::wire::JobRecord: id shard add remove reason started_at_ms phase voters migration split
merge requested_by last_action }
all_fields! { model::wire::LabelsRecord: labels started_with }
all_fields! { model::wire::LoadStep: covered_ms reads writes errors read_counts write_counts cpu_ms
memory_bytes used_bytes free_bytes replicas leaders }
all_fields! { model::wire::Locked: key by home since }
all_fields! { model::wire::LogEntry: id payload }
all_fields! { model::wire::LogId: term index }
all_fields! { model::wire::Member: replica node }
all_fields! { model::wire::MemberName: node name }
all_fields! { model::wire::MemberState: cluster_id highest_node refusal leader leader_key_hash address }
all_fields! { model::wire::Membership: log_id configs members }
all_fields! { model::wire::MergeJob: attempt left right left_index frozen_at_ms because checked_index }
all_fields! { model::wire::Migration: source target voters_before direction because undo_window_ms
cut_over_at_ms write_pause_us bytes keep_p99_us p99_before_us p99_during_us p99_after_us }
all_variants! { model::wire::MigrationEnd: EndUnspecified EndDone EndRolledBack EndUndone EndFailed }
all_fields! { model::wire::MigrationRecord: id shard migration phase end started_at_ms ended_at_ms }
all_fields! { model::wire::NodeRecord: node quic http zone weight joined_at_ms state meta_replica versions
last_action }
all_fields! { model::wire::Operation: key condition change }
all_fields! { model::wire::Outcome: stamp kind }
all_variants! { model::wire::Owner: Anyone Outbox View Graph Indexer }
all_fields! { model::wire::PeerState: stage }
all_fields! { model::wire::PendingChange: prefix number }
all_fields! { model::wire::PendingSplit: child membership leader }
all_fields! { model::wire::PlanRecord: id moves started_at_ms ended_at_ms stopped requested_by }
all_fields! { model::wire::PlannedMove: shard from_node to_node migration over }
all_fields! { model::wire::Prepare: part home }
all_fields! { model::wire::Prepared: ends_at_ms results }
all_fields! { model::wire::Put: value ttl_ms kind expires_at_ms }
all_fields! { model::wire::RaiseFence: number key }
all_fields! { model::wire::ReadSetEntry: there ends_at_ms what }
all_variants! { model::wire::Refusal: Unspecified WrongEpoch OutOfBounds Forgotten Superseded NotANumber
Overflow StaleStamp Invalid TooMany Fenced }
all_fields! { model::wire::Refused: reason epoch }
all_fields! { model::wire::Replacement: old new }
all_fields! { model::wire::ReplicaRecord: replica node role }
all_variants! { model::wire::ReplicaRole: RoleUnspecified RoleVoter RoleLearner }
all_fields! { model::wire::Resolve: committed_at }
all_fields! { model::wire::Resolved: end }
all_fields! { model::wire::RestoreRecord: at_ms keys }
all_fields! { model::wire::Result: existed number found }
all_fields! { model::wire::RoleRecord: name rules requests_per_s }
all_fields! { model::wire::Row: key versions }
all_fields! { model::wire::RowVersion: stamp expires_at value deleted kind }
all_fields! { model::wire::RuleRecord: verb prefix }
all_fields! { model::wire::SchemaProgress: name verified_since built built_at deleted }
all_fields! { model::wire::SchemaRecord: name prefix version text author at_ms since indexes unverified
garbage removed dropped }
all_fields! { model::wire::SetTier: epoch tier }
all_fields! { model::wire::SettingChange: stamp name old new user }
all_fields! { model::wire::SettingHistory: changes }
all_fields! { model::wire::ShardFence: number raised_at }
all_fields! { model::wire::ShardRecord: shard start end epoch replicas ring_position by_itself }
all_fields! { model::wire::ShardState: shard start end epoch exists highest_stamp ceiling watermark forgotten
clients birth frozen_by attempts_over tier taking version transactions fence }
all_fields! { model::wire::Span: start end }
all_fields! { model::wire::Split: epoch at child membership leader }
all_fields! { model::wire::SplitComplete: child }
all_fields! { model::wire::SplitJob: child at epoch membership ring_position by_itself }
all_fields! { model::wire::Step: identity kind }
all_fields! { model::wire::TakeOver: attempt }
all_fields! { model::wire::TierRecord: used_until_ms cold moved_at_ms }
all_fields! { model::wire::TierState: tier since_epoch splits last_split }
all_fields! { model::wire::TimelineEvent: at_ms kind text shards nodes migration user reason alert }
all_fields! { model::wire::TokenRecord: id secret_hash expires_at_ms uses_left used_by created_at_ms nodes }
all_fields! { model::wire::Transaction: snapshot relies_on conditions then otherwise fence }
all_fields! { model::wire::TransactionId: client sequence begin }
all_fields! { model::wire::Transactions: horizon parts ended }
all_fields! { model::wire::UserRecord: name roles created_at_ms }
all_fields! { model::wire::Verify: gently }
all_fields! { model::wire::VersionRange: lowest highest }
all_fields! { model::wire::VersionRecord: version held }
all_fields! { model::wire::Vote: term replica committed }
all_fields! { model::wire::VoterSet: replicas }
all_fields! { model::wire::Write: identity epoch operations fence }
all_variants! { model::wire::condition::Kind: Absent(0) Value(0) Stamp(0) }
all_variants! { model::wire::entry::Kind: Genesis(0) Batch(0) Verify(0) Split(0) Settled(0) Freeze(0)
Ingest(0) TakeOver(0) Forgo(0) SetTier(0) }
all_variants! { model::wire::log_entry::Payload: Normal(0) Membership(0) Blank(0) }
all_variants! { model::wire::operation::Change: Put(0) Delete(0) Increment(0) Check(0) Get(0) }
all_variants! { model::wire::outcome::Kind: Applied(0) ConditionFailed(0) Refused(0) Conflict(0) Prepared(0)
Ended(0) Locked(0) Resolved(0) }
all_variants! { model::wire::peer_state::Stage: Candidate(0) Member(0) }
all_variants! { model::wire::read_set_entry::What: Key(0) Span(0) }
all_variants! { model::wire::step::Kind: Prepare(0) Decide(0) Abort(0) Resolve(0) Close(0) RaiseFence(0) }
all_variants! { net::exec::Exec: Threads Inline(delay gate) }
all_fields! { net::exec::QueueClosed:  }
all_variants! { net::fault::Bug: AckBeforeFsync VoteNotDurable AppliedApart ReadWithoutRound TornTail
EndAtBadRecord PurgePastDurable RetryAppliedTwice FlushOvertakesLog VoteRecycled IdReused DamagedVotes
LocalExpiry CeilingIgnored OwnGarbage StaleSnapshot EpochAtReceipt CopyDiffers SnapshotAnsweredEarly
ReadWhileMerged OldAnswerCounts LostVoteCounts ToldCommitIgnored ReadBeforeFirstEntry LearnerCounts
LateReaderJoins LogEndIgnored OldVoters ToldPastLocks WatchIgnored SnapshotPastLocks ForgottenIsAborted
LocksLeftAlone RepeatCarriedOut OnePartAShard ThereIsUnchanged LifeFromResolve WritersStarve LeadsAheadOfTime
HistoryCutShort TableOutlivesTerm TableIdIgnored ReleasedTableServes EvictionNotCopied UnreleasedCopyAdopted
ReleaseForgotten OldCopyAdopted RetriesNotCopied SplitKeepsRows TierChangeKeepsRows ScanSkipsMemtable
FrozenSnapshotClock FenceIgnored FenceSkipsLocks UniqueEntryNotValidated IndexReadsNewest }
all_variants! { net::fault::Point: SmallBatch EarlySegment EarlyFlush EarlyForget EarlySweep EarlySleep
LostAnswer SmallPage SmallAppend OwnStream SlowApply SlowConsumer LateFile EarlyPark FirstRelease }
all_fields! { net::identity::CertificateLifetimes: member client }
all_fields! { net::identity::Identity: ca_der cert_der key_der }
all_variants! { net::identity::IdentityError: Name(name) Malformed(what reason) Foreign(found expected)
Another(found expected) Signing(0) }
all_fields! { net::identity::KnownKeys: access told now_ms next_end_ms }
all_fields! { net::identity::NodeKey: key_der csr_der }
all_variants! { net::identity::Peer: Node(0) Client(0) Stranger }
all_variants! { net::identity::Secrets: System Simulated(0) }
all_fields! { net::identity::Trust: believed links }
all_fields! { net::identity::Validity: made_ms until_ms }
all_variants! { net::identity::cluster_secret::Side: Caller Responder }
all_variants! { net::identity::name::CertificateSubject: Authority Peer(0) }
all_fields! { net::io_digest::IoDigest: pieces checksum }
all_variants! { net::kind::AllowedCallers: Known Members Anybody }
all_variants! { net::kind::RpcShape: Call Stream }
all_fields! { net::kind::Rule: kind name shape who classes }
all_variants! { net::renewal::RenewalError: Connect(0) Open(0) Call(0) Late Unknown Refused(0) NotNow(0)
Identity(0) }
all_variants! { net::rpc::CallError: NotSent(0) Lost(0) TooLarge(bytes) Busy }
all_fields! { net::rpc::ServeLimits: calls_in_flight large_calls streams frame_max_bytes output_pause_bytes
output_max_bytes stall_ms lifetime_ms }
all_fields! { net::transport::Address: 0 }
all_variants! { net::transport::Class: Control Append Bulk Client Join }
all_variants! { net::transport::ConnectError: Resolve(address source) Unreachable(address source)
Identity(address reason) Refused(address reason) Full(address reason) Closed }
all_fields! { net::transport::Pipe: reader writer }
all_fields! { net::transport::Refusal: from unregistered reason }
all_fields! { net::transport::TransportCounts: sent_bytes received_bytes crowd handshake identity }
all_variants! { net::transport::quic::BindError: NotLoopback(0) CannotListen Identity(0) Tls(0) Socket(address
source) }
all_variants! { net::transport::quic::Security: Mutual(identity cluster_id) JoinOnly(expect_ca_fingerprint)
Insecure(claim) }
all_fields! { net::transport::quic::Windows: window_bytes streams send_bytes }
all_variants! { net::wire::AbortCause: AbortUnspecified AbortChanged AbortHeld AbortCondition AbortSilent
AbortUnreachable AbortRefused }
all_fields! { net::wire::AcceptRequest: writes wait_ms }
all_fields! { net::wire::AcceptResult: state copies stamp number stream_id reason message }
all_variants! { net::wire::AcceptState: AcceptUnknown AcceptCommitted AcceptAccepted AcceptRefused }
all_fields! { net::wire::AccessEnforce: off }
all_fields! { net::wire::AccessList:  }
all_fields! { net::wire::AccessReply: enforced users roles credentials allowed sentence certificate_der ca_der
token authority }
all_fields! { net::wire::AccessRequest: body }
all_fields! { net::wire::AccessRescue: csr_der }
all_fields! { net::wire::AccessWhy: user verb key }
all_fields! { net::wire::AdminReply: token tokens rows migrations plan lead sentences plans split gone
placement access schema backup views config class }
all_fields! { net::wire::AdminRequest: on_behalf_of body }
all_fields! { net::wire::Append: shard replica vote previous committed entries clock }
all_fields! { net::wire::AppendReply: body }
all_fields! { net::wire::AppendTiming: durable_us }
all_fields! { net::wire::AuditReply: lines }
all_fields! { net::wire::AuditRequest: limit }
all_fields! { net::wire::AuthorityRequest: order }
all_variants! { net::wire::AuthorityRequestKind: AuthorityLook AuthorityReplace AuthorityForget
AuthorityGateway }
all_fields! { net::wire::AuthorityState: stage fingerprint waiting_for past_until_ms }
all_fields! { net::wire::AvailableWrite: key seen ttl_ms change }
all_fields! { net::wire::BackupReply: last schedule log runs }
all_fields! { net::wire::BackupRequest: body }
all_fields! { net::wire::BackupRunReport: run restored }
all_fields! { net::wire::BackupsGet:  }
all_fields! { net::wire::Ballot: shard replica vote last leadership_transfer pre_vote }
all_fields! { net::wire::BallotReply: vote granted last failure }
all_fields! { net::wire::CertificateIssue: user csr_der ttl_ms }
all_fields! { net::wire::CertificateReply: refused certificate_der ca_der retry }
all_fields! { net::wire::CertificateRequest: csr_der }
all_fields! { net::wire::Change: key stamp kind value expires_at_ms }
all_variants! { net::wire::ChangeKind: ChangePut ChangeDeleted ChangeExpired ChangeCollection }
all_fields! { net::wire::ChangesReply: changes settled rest }
all_fields! { net::wire::ChangesRequest: shard start end after settle wait_ms }
all_fields! { net::wire::ChecksumReply: rows digest next }
all_fields! { net::wire::ChecksumRequest: shard start end at known }
all_fields! { net::wire::ClassChange: prefix class options dry_run discard }
all_fields! { net::wire::ClassCounts: prefix evicted renewed refused }
all_fields! { net::wire::ClassProgress: prefix }
all_fields! { net::wire::ClassReply: before after warnings shards_added map_version pending }
all_fields! { net::wire::ClientSeen: name key_hash silent_ms }
all_fields! { net::wire::CommitRequest: identity transaction again }
all_fields! { net::wire::Compare: attempt start end watermark }
all_fields! { net::wire::ConfigGet:  }
all_fields! { net::wire::ConfigReply: settings changes }
all_fields! { net::wire::ConfigSet: name value reset expected_stamp }
all_variants! { net::wire::Consistency: Linearizable Session Stale }
all_fields! { net::wire::CredentialRevoke: whose }
all_fields! { net::wire::DeadLetter: number write node accepted_ms user reason message }
all_variants! { net::wire::DeadLetterReason: DeadUnspecified DeadConflict DeadWrongType DeadNotANumber
DeadOverflow DeadForbidden DeadExpired DeadClock DeadClass DeadInvalid DeadLost }
all_fields! { net::wire::DebugReply: slow profile }
all_fields! { net::wire::DebugRequest: query }
all_fields! { net::wire::DigestReply: applied_index digest keys }
all_fields! { net::wire::DigestRequest: shard }
all_fields! { net::wire::Elements: items }
all_fields! { net::wire::Event: number at_ms kind shard node node_before }
all_variants! { net::wire::EventKind: EventUnspecified EventLeader EventSilent EventBack }
all_fields! { net::wire::EventQuery: shard node kinds from_ms before_ms before_text limit }
all_fields! { net::wire::Failure: code message leader_node map_version }
all_variants! { net::wire::FailureCode: FailureUnspecified FailureNotLeader FailureWrongShard FailureBusy
FailureTimeout FailureUnknown FailureInvalid FailureForbidden FailureTooOld FailureNotFound FailureInternal
FailureFull FailureConflict FailureTooLarge FailureNotYet }
all_fields! { net::wire::FieldIncrement: field by }
all_fields! { net::wire::FormationReply: other_secret proof state join }
all_fields! { net::wire::FormationRequest: proof caller promise join }
all_fields! { net::wire::GatewayCall: caller secret_created_at_ms request }
all_fields! { net::wire::Get: shard key options more collections }
all_fields! { net::wire::GetReply: row more }
all_fields! { net::wire::HeldVote: shard replica term leader }
all_fields! { net::wire::HistoryHold: name for_ms }
all_fields! { net::wire::HistoryReply: points events hot_keys }
all_fields! { net::wire::HistoryRequest: query }
all_fields! { net::wire::HotKey: key permille }
all_fields! { net::wire::IdleShard: shard idle_ms automatic }
all_fields! { net::wire::JoinReply: refused node cluster_id certificate_der ca_der meta_replica nodes
redirect_node redirect retry }
all_fields! { net::wire::JoinRequest: token_id secret csr_der quic http zone weight labels versions }
all_fields! { net::wire::KeyNotice: database key came more contended node sequence waited_us }
all_fields! { net::wire::KeyTurn: key node ticket ends committed_at }
all_fields! { net::wire::KeyVersion: key version }
all_fields! { net::wire::LaneCopy: lane header delivered first operations }
all_fields! { net::wire::LaneFrame: header sequence operation synced delivered }
all_fields! { net::wire::LaneHeader: start end after }
all_fields! { net::wire::LaneId: node number }
all_fields! { net::wire::LaneLength: number length }
all_fields! { net::wire::LaneOperation: write observed accepted_ms contact_ms user base base_fields }
all_fields! { net::wire::LaneStatus: lane pending bytes oldest_ms lost problem }
all_fields! { net::wire::LeadReply: before write_pause_us }
all_fields! { net::wire::LeadSet: shard node }
all_fields! { net::wire::Leader: shard node }
all_fields! { net::wire::LeaderTime: time end }
all_fields! { net::wire::LeaderTransfer: shard replica from last heir }
all_fields! { net::wire::LeaderTransferReply: failure }
all_fields! { net::wire::Link: node round_trip_us }
all_fields! { net::wire::Listeners: channels pattern }
all_fields! { net::wire::ListenersReply: counts channels patterns }
all_fields! { net::wire::LoadQuery: shard start_ms step_ms points }
all_fields! { net::wire::LoadSample: number at_ms lasted_ms read_counts write_counts }
all_fields! { net::wire::LoginReply: refused user cluster_id certificate_der ca_der members redirect retry }
all_fields! { net::wire::LoginRequest: csr_der proof }
all_fields! { net::wire::MapPlacement: nodes shards }
all_fields! { net::wire::MapReply: version cluster_id nodes shards leaders cluster_version placement restored
classes }
all_fields! { net::wire::MapRequest: newest databases hidden_keys }
all_fields! { net::wire::MeasuredShard: shard keys bytes quantiles end }
all_fields! { net::wire::MemberAddress: node quic key_hash }
all_fields! { net::wire::MembershipView: map_version beyond }
all_fields! { net::wire::MemoryReply: verdict results table clock map_version }
all_fields! { net::wire::MemoryRequest: shard operations identity table seen stop_when_full }
all_fields! { net::wire::MemoryResult: status existed stamp number value expires_at_ms value_left_out }
all_variants! { net::wire::MemoryStatus: Done ConditionFailed NotANumber Overflow Full TooLarge }
all_fields! { net::wire::MemoryTableStatus: keys bytes limit_bytes hits misses evictions }
all_variants! { net::wire::MemoryVerdict: Executed Outdated OnDisk }
all_fields! { net::wire::MergeFunction: name source version }
all_fields! { net::wire::MergeRowsRequest: attempt after }
all_fields! { net::wire::MessageReply: receivers listeners missed declined committed_at gateway_response }
all_fields! { net::wire::MessageRequest: body }
all_fields! { net::wire::MetaGet: start end }
all_fields! { net::wire::MigrationBegin: shard from_node to_node force keep_p99_us }
all_fields! { net::wire::MigrationList:  }
all_fields! { net::wire::MigrationRequest: id order }
all_variants! { net::wire::MigrationRequestKind: OrderUnspecified OrderPause OrderResume OrderCancel OrderUndo
}
all_fields! { net::wire::MigrationStatus: id shard source_node target_node stage state bytes_done bytes_total
bytes_per_s write_pause_us reason started_at_ms ended_at_ms undo_left_ms keep_p99_us p99_before_us
p99_during_us p99_after_us left_ms }
all_fields! { net::wire::MissedMessage: ago_ms }
all_fields! { net::wire::MonitorReply: node term now_ms map nodes node_loads shard_loads migrations plans
moments events replicas backups }
all_fields! { net::wire::MonitorRequest: map_version term moment event databases }
all_fields! { net::wire::NodeDiskSpace: node free_bytes needed_bytes }
all_fields! { net::wire::NodeHeartbeat: incarnation sleep rouse own seen }
all_fields! { net::wire::NodeHeartbeatReply: incarnation asleep has_room time_ms wall_ms removed own seen
answers }
all_fields! { net::wire::NodeIncarnation: number drawn log began_at reaches }
all_fields! { net::wire::NodeLabel: node set remove force dry_run }
all_fields! { net::wire::NodeLabels: node labels }
all_fields! { net::wire::NodeLoad: node cpu_permille clock_ahead_ms redis_per_s }
all_fields! { net::wire::NodeRequest: node order force dry_run }
all_variants! { net::wire::NodeRequestKind: NodeUnspecified NodeDrain NodeUndrain NodeRemove }
all_fields! { net::wire::NodeStatus: node version clock uptime_ms silent_ms replicas wal_bytes memtable_bytes
state quic http free_bytes reserve_bytes latency_counts write_latency_counts cpu_ms processors memory_bytes
disk_bytes wall_ms certificate_until_ms links versions stamps_ahead_ms transactions key_hash clients
peer_problems certificate_life_ms authorities outbox redis labels region classes measured_shards }
all_fields! { net::wire::OldLock: shard by home held_ms }
all_fields! { net::wire::OnBehalfOf: user credential address }
all_fields! { net::wire::OutboxReply: results overlay lanes dead_letters number function }
all_fields! { net::wire::OutboxRequest: on_behalf_of body }
all_fields! { net::wire::OutboxStatus: pending copies bytes oldest_ms lost }
all_fields! { net::wire::OutcomeReply: state committed_at sentences has_heartbeat }
all_fields! { net::wire::OutcomeRequest: transaction home why }
all_variants! { net::wire::OutcomeState: OutcomeUnspecified OutcomeCommitted OutcomeAborted OutcomeUndecided
OutcomeUnknown }
all_fields! { net::wire::OverlayRows: rows seen pending }
all_fields! { net::wire::PartialSuccess: up_to }
all_fields! { net::wire::PasswordProof: user password }
all_fields! { net::wire::PasswordSet: user password current }
all_fields! { net::wire::PeerFailure: code message }
all_variants! { net::wire::PeerFailureCode: PeerUnspecified PeerNoSuchReplica PeerBusy PeerFailed PeerClock
PeerNotLeader PeerFull }
all_fields! { net::wire::PlacementGet: idle_ms }
all_fields! { net::wire::PlacementReply: done membership progress applied_index last_index epoch failure
leader asked_index write_pause_us sent birth prepared middle middle_later frozen_by attempts_over taking
taking_after taking_all tidied_index stored_bytes leftover leftover_too_large rows_digest digest_watermark
log_bytes throttled_bytes outrun }
all_fields! { net::wire::PlacementReport: warnings idle idle_ms observed_ms labels }
all_fields! { net::wire::PlacementStep: shard seen_membership throttle step }
all_fields! { net::wire::PlacementWarning: text hint }
all_fields! { net::wire::Plan: changes room bytes_per_s concurrent made_for }
all_fields! { net::wire::PlanApply: made_for moves }
all_fields! { net::wire::PlanGet: what }
all_fields! { net::wire::PlanList:  }
all_fields! { net::wire::PlanStop: id }
all_fields! { net::wire::PlannedChange: shard from_node to_node reason bytes margin }
all_fields! { net::wire::Prepare: at child }
all_fields! { net::wire::Profile: functions stacks dropped }
all_fields! { net::wire::ProfileQuery: duration_ms }
all_fields! { net::wire::ProfileStack: functions samples }
all_fields! { net::wire::Progress: replica matched_index missing_bytes }
all_fields! { net::wire::Publish: channel message passed_on life number members }
all_fields! { net::wire::QuiesceRequest: shard replica leader term last_index }
all_fields! { net::wire::Range: shard start end limit reverse options keys_only which known }
all_fields! { net::wire::RangeReply: rows next at }
all_fields! { net::wire::ReadIndex: shard replica }
all_fields! { net::wire::ReadIndexReply: index clock failure }
all_fields! { net::wire::ReadOptions: consistency at seen }
all_fields! { net::wire::ReadTimestampReply: at }
all_fields! { net::wire::ReadTimestampRequest: over }
all_fields! { net::wire::RedisStatus: address connections commands errors }
all_fields! { net::wire::RegionRate: shard region per_minute }
all_fields! { net::wire::RegionStatus: label rates }
all_fields! { net::wire::ReplicaStatus: shard replica state term leader_replica applied_index last_index
flushed_index keys bytes epoch membership start end highest_stamp watermark asked_index digest operations
client_requests birth birth_replicas has_foreign latency_counts memory }
all_fields! { net::wire::Reply: stamp body }
all_fields! { net::wire::Report: status own }
all_fields! { net::wire::ReportReply: accepted clock meta_replica time_ms wall_ms members seen measured_shards
}
all_fields! { net::wire::Request: id timeout_ms map_version body }
all_fields! { net::wire::RequestContext: user connection background trace_high trace_low parent_span sampled
peek }
all_fields! { net::wire::RequestOrigin: region }
all_fields! { net::wire::RolePut: role replace }
all_fields! { net::wire::RoleRemove: name }
all_fields! { net::wire::Row: key value stamp expires_at_ms kind }
all_variants! { net::wire::Rows: Values Keys All }
all_fields! { net::wire::ScanRange: start end tag limit }
all_fields! { net::wire::ScanReply: page matched next rows_read bytes_read not_json }
all_fields! { net::wire::ScanRequest: shard ranges program reverse options }
all_fields! { net::wire::SchemaApply: text expected_version }
all_fields! { net::wire::SchemaGet: name key history }
all_fields! { net::wire::SchemaReply: schemas pending }
all_fields! { net::wire::SchemaRequest: body }
all_fields! { net::wire::ScriptFlush:  }
all_fields! { net::wire::ScriptLoad: text }
all_fields! { net::wire::Secret: text }
all_fields! { net::wire::SecretJoin: request cluster_id name }
all_fields! { net::wire::SecretRotate: public_key }
all_fields! { net::wire::SettingState: name value stamp }
all_fields! { net::wire::ShardCopies: shard copies }
all_fields! { net::wire::ShardLoad: shard operations_per_s p99_us }
all_fields! { net::wire::ShardMerge: shard }
all_fields! { net::wire::ShardSplit: shard at }
all_fields! { net::wire::ShardVoters: shard voters }
all_fields! { net::wire::SlowQuery: limit trace_id }
all_fields! { net::wire::SlowRequest: id received_us total_us operation shard caller from result bytes key
stages entry_index trace_id parent_span follower_fsync_us }
all_fields! { net::wire::SnapshotChunk: offset crc bytes lz4 }
all_fields! { net::wire::SnapshotOffer: shard replica vote last membership bytes digest }
all_fields! { net::wire::SnapshotProgress: replica bytes file_bytes }
all_fields! { net::wire::SnapshotReply: vote failure }
all_fields! { net::wire::SplitReply: child at later }
all_fields! { net::wire::StageTime: name duration_us }
all_fields! { net::wire::StatusReply: nodes now }
all_fields! { net::wire::StatusRequest: cluster }
all_fields! { net::wire::StepGetReply: version }
all_fields! { net::wire::StepReply: leader_node known body }
all_fields! { net::wire::StepRequest: shard timeout_ms body }
all_fields! { net::wire::TableChunk: rows clock accesses acknowledge release }
all_fields! { net::wire::TableClient: client lowest_awaited touched since requests }
all_fields! { net::wire::TableOffer: shard replica term table since_epoch splits }
all_fields! { net::wire::TableRelease: forgotten clients }
all_fields! { net::wire::TableRequest: sequence results }
all_fields! { net::wire::TableRow: key value stamp expires_at last_used uses }
all_fields! { net::wire::Throttle: replica bytes_per_s }
all_fields! { net::wire::TierReply: done deleted end }
all_fields! { net::wire::TierRequest: shard start end discard }
all_fields! { net::wire::TokenList:  }
all_fields! { net::wire::TokenNew: ttl_ms uses }
all_fields! { net::wire::TokenProof: id secret }
all_fields! { net::wire::TokenRevoke: id }
all_fields! { net::wire::Trace: carried_out awaited waits locks aborted }
all_fields! { net::wire::TraceAbort: cause key by }
all_fields! { net::wire::TraceLock: shard key keys held_ms }
all_fields! { net::wire::TraceWait: key behind }
all_fields! { net::wire::TransactionContention: old_locks aborted key of_key }
all_fields! { net::wire::TxnStatusRequest: transaction home at fresh heartbeat }
all_fields! { net::wire::UpgradeRequest: order }
all_variants! { net::wire::UpgradeRequestKind: UpgradeUnspecified UpgradeHold UpgradeFinish }
all_fields! { net::wire::UserAdd: name roles }
all_fields! { net::wire::UserGrant: name add take }
all_fields! { net::wire::UserRemove: name }
all_fields! { net::wire::UserTokenNew: user ttl_ms }
all_fields! { net::wire::VersionEntry: node stamp time_ms kind }
all_variants! { net::wire::VersionKind: VersionReplace VersionUpdate VersionExpiry }
all_fields! { net::wire::VersionVector: entries }
all_fields! { net::wire::VersionsReply: versions next next_stamp }
all_fields! { net::wire::VersionsRequest: shard start start_stamp end after upto }
all_fields! { net::wire::ViewList:  }
all_fields! { net::wire::ViewProgress: at rows error builds }
all_fields! { net::wire::ViewRecord: name query source target since dropping }
all_fields! { net::wire::ViewRequest: body }
all_fields! { net::wire::VoteCheck: votes }
all_fields! { net::wire::VoteCheckReply: held understood }
all_fields! { net::wire::Voters: nodes }
all_fields! { net::wire::WakeRequest: shard replica }
all_fields! { net::wire::WhyGet: what }
all_fields! { net::wire::WriteRequest: shard write }
all_variants! { net::wire::access_request::Body: List(0) Why(0) Enforce(0) UserAdd(0) UserRemove(0)
UserGrant(0) RolePut(0) RoleRemove(0) CertificateIssue(0) CredentialRevoke(0) UserTokenNew(0) PasswordSet(0)
Rescue(0) Authority(0) }
all_variants! { net::wire::admin_request::Body: TokenNew(0) TokenRevoke(0) ConfigSet(0) NodeOrder(0)
TokenList(0) MetaGet(0) View(0) MigrationBegin(0) MigrationOrder(0) MigrationList(0) PlanGet(0) LeadSet(0)
WhyGet(0) PlanApply(0) PlanList(0) PlanStop(0) ShardSplit(0) ShardMerge(0) NodeLabel(0) PlacementGet(0)
UpgradeOrder(0) Access(0) ScriptLoad(0) ScriptFlush(0) Backup(0) Schema(0) ConfigGet(0) SecretRotate(0)
ClassChange(0) ClassProgress(0) }
all_variants! { net::wire::append_reply::Body: Success(0) Partial(0) Conflict(0) HigherVote(0) Failure(0) }
all_variants! { net::wire::available_write::Change: Put(0) Delete(0) Increment(0) Reset(0) Expire(0) SetAdd(0)
SetRemove(0) MapPut(0) MapRemove(0) MapIncrement(0) FlagOn(0) FlagOff(0) PushFront(0) PushBack(0)
StreamAppend(0) }
all_variants! { net::wire::backup_request::Body: Hold(0) Get(0) Done(0) Schedule(0) Log(0) Logged(0)
Restoring(0) Run(0) }
all_variants! { net::wire::credential_revoke::Whose: User(0) Node(0) Id(0) }
all_variants! { net::wire::debug_request::Query: Slow(0) Profile(0) }
all_variants! { net::wire::history_request::Query: Load(0) Events(0) HotKeys(0) }
all_variants! { net::wire::login_request::Proof: Token(0) Password(0) }
all_variants! { net::wire::message_request::Body: Publish(0) Listeners(0) Notice(0) Missed(0) Turn(0)
Gateway(0) }
all_variants! { net::wire::outbox_request::Body: Accept(0) Read(0) Lanes(0) DeadLetters(0) Apply(0) Discard(0)
Skip(0) Copy(0) FunctionGet(0) FunctionSet(0) }
all_variants! { net::wire::placement_step::Step: AddLearner(0) ChangeVoters(0) RemoveMember(0) Verify(0)
HandOver(0) Split(0) Settle(0) Prepare(0) Middle(0) Tidy(0) Freeze(0) Forgo(0) TakeOver(0) Ingest(0)
Leftover(0) Compare(0) BusyMiddle(0) }
all_variants! { net::wire::plan_get::What: DrainNode(0) JoinNode(0) Rebalance(0) Move(0) }
all_variants! { net::wire::reply::Body: Failure(0) Get(0) Range(0) Write(0) Map(0) Status(0) Digest(0)
Admin(0) Monitor(0) Fresh(0) Commit(0) Outcome(0) Changes(0) Audit(0) Versions(0) Checksum(0) History(0)
Outbox(0) Memory(0) Tier(0) Scan(0) Debug(0) }
all_variants! { net::wire::request::Body: Get(0) Range(0) Write(0) Map(0) Status(0) Digest(0) Admin(0)
Monitor(0) Fresh(0) Commit(0) Outcome(0) Changes(0) Audit(0) Versions(0) Checksum(0) History(0) Outbox(0)
Memory(0) Tier(0) Scan(0) Debug(0) }
all_variants! { net::wire::schema_request::Body: Get(0) Apply(0) Drop(0) Progress(0) }
all_variants! { net::wire::step_reply::Body: Failure(0) Outcome(0) Fate(0) Time(0) Get(0) LeaderTime(0)
Trace(0) }
all_variants! { net::wire::step_request::Body: Step(0) Fate(0) Time(0) Get(0) LeaderTime(0) Trace(0) }
all_variants! { net::wire::view_request::Body: Create(0) Drop(0) List(0) }
all_variants! { net::wire::why_get::What: Shard(0) Node(0) Migration(0) }
all_fields! { query::Aggregate: kind argument distinct }
all_variants! { query::AggregateKind: Count Sum Avg Min Max Collect }
all_variants! { query::BinaryOp: Equal NotEqual Less LessOrEqual Greater GreaterOrEqual Same In Add Subtract
Multiply Divide Remainder Power Concat StartsWith EndsWith Contains Xor Index CypherEqual CypherIn CypherAdd }
all_fields! { query::Case: operand branches otherwise }
all_fields! { query::DecodeError: 0 }
all_variants! { query::Dialect: Sql Cypher }
all_variants! { query::EvalError: Overflow(0) TooLarge(0) Aggregate }
all_variants! { query::Expr: Literal(0) Field(0) Key Document Tag Slot(0) Member(0 1) List(0) Object(0) And(0)
Or(0) Unary(0 1) Binary(0 1 2) Call(0 1) Case(0) Aggregate(0) }
all_variants! { query::Function: Coalesce NullIf Between Like Length Lower Upper Trim Substr Replace Instr Abs
Round Floor Ceil TypeOf ToInteger ToFloat ToString ToBoolean }
all_fields! { query::Grouping: by aggregates }
all_variants! { query::Output: Rows(0) Groups(0) }
all_fields! { query::PageData: rows groups }
all_fields! { query::Program: filter output }
all_fields! { query::ScannedRow: tag key expires_at_ms values }
all_fields! { query::StoredValue: key document }
all_fields! { query::SyntaxError: span line column message hint }
all_fields! { query::Token: kind span }
all_variants! { query::TokenKind: Word(0) Name(0) Text(0) Int(0) Float(0) Parameter(0) Symbol(0) End }
all_variants! { query::UnaryOp: Not Negate IsNull IsNotNull }
all_variants! { query::Value: Null Bool(0) Int(0) Float(0) Text(0) Bytes(0) List(0) Object(0) }
all_fields! { query::codec::Encoder: 0 }
all_fields! { sql::Budget: memory_bytes rows_read time }
all_fields! { sql::PlanStep: step runs_on detail }
all_fields! { sql::QueryOptions: read budget }
all_fields! { sql::QueryStats: rows read_rows read_bytes shards not_json at }
all_fields! { sql::views::View: name query source target dropping }
all_fields! { sql::views::ViewContents: columns rows status }
all_fields! { sql::views::ViewStatus: at read_at rows builds error }
