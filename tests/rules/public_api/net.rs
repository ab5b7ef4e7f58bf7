//! The public items of `net` in release 0.2.0.

use nodenomad::net;

items! { net: chance passage fault exec identity tls happy_eyeballs transport rpc peers wire kind renewal
listener http }
items! { net::chance: Chance }
members! { net::chance::Chance: system from_seed number between fork }
items! { net::exec: Exec Gate Queue Gentle Asked QueueClosed }
members! { net::exec::Exec: processors gentle give_way }
variants! { net::exec::Exec: Threads Inline(delay gate) }
members! { net::exec::Gate: new close open slow_down }
members! { net::exec::Gentle: rest }
members! { net::exec::Queue<()>: waiting push offer }
items! { net::fault: Point Bug fault planted first_told }
members! { net::fault::Bug: ALL }
variants! { net::fault::Bug: AckBeforeFsync VoteNotDurable AppliedApart ReadWithoutRound TornTail
EndAtBadRecord PurgePastDurable RetryAppliedTwice FlushOvertakesLog VoteRecycled IdReused DamagedVotes
LocalExpiry CeilingIgnored OwnGarbage StaleSnapshot EpochAtReceipt CopyDiffers SnapshotAnsweredEarly
ReadWhileMerged OldAnswerCounts LostVoteCounts ToldCommitIgnored ReadBeforeFirstEntry LearnerCounts
LateReaderJoins LogEndIgnored OldVoters ToldPastLocks WatchIgnored SnapshotPastLocks ForgottenIsAborted
LocksLeftAlone RepeatCarriedOut OnePartAShard ThereIsUnchanged LifeFromResolve WritersStarve
LeadsAheadOfTime HistoryCutShort }
members! { net::fault::Point: ALL }
variants! { net::fault::Point: SmallBatch EarlySegment EarlyFlush EarlyForget EarlySweep EarlySleep LostAnswer
SmallPage SmallAppend OwnStream SlowApply SlowConsumer LateFile EarlyPark FirstRelease }
items! { net::happy_eyeballs: STAGGER_MS first_of }
items! { net::http: HttpLimits serve }
fields! { net::http::HttpLimits: head_bytes headers head_timeout connection_timeout }
items! { net::identity: name pem secrets token user_token password certificate authority trust known_keys
Authority Lives NodeKey request_key_hash Validity fingerprint good_until_ms is_authority_of key_hash named
peer_from_certificate KnownKeys SERVER_NAME Secrets JoinToken secret_matches Trust UserToken Peer Identity
IdentityError }
members! { net::identity::Authority: create from_parts to_parts lasting with_lives lasting_at_most cluster_id
ca_der fingerprint sign_node sign_client issue_node issue_client issue_server renew link }
fields! { net::identity::Identity: ca_der cert_der key_der }
members! { net::identity::Identity: signing_request to_pem from_pem peer }
variants! { net::identity::IdentityError: Name(name) Malformed(what reason) Foreign(found expected)
Another(found expected) Signing }
fields! { net::identity::JoinToken: ca_fingerprint id }
members! { net::identity::JoinToken: generate secret secret_hash }
fields! { net::identity::KnownKeys: access told now_ms next_end_ms }
members! { net::identity::KnownKeys: at admits }
fields! { net::identity::Lives: member client }
members! { net::identity::Lives: UNRENEWED }
fields! { net::identity::NodeKey: key_der csr_der }
members! { net::identity::NodeKey: generate }
variants! { net::identity::Peer: Node Client Stranger }
members! { net::identity::Secrets: fill }
variants! { net::identity::Secrets: System Simulated }
fields! { net::identity::Trust: believed links }
members! { net::identity::Trust: hash }
fields! { net::identity::UserToken: id }
members! { net::identity::UserToken: generate secret secret_hash }
fields! { net::identity::Validity: made_ms until_ms }
members! { net::identity::Validity: of life_ms is_due has_ended is_early }
items! { net::identity::authority: AUTHORITY_DAYS LEAF_DAYS REQUEST_MAX_BYTES Lives Authority NodeKey
request_key_hash }
members! { net::identity::authority::Authority: create from_parts to_parts lasting with_lives lasting_at_most
cluster_id ca_der fingerprint sign_node sign_client issue_node issue_client issue_server renew link }
fields! { net::identity::authority::Lives: member client }
members! { net::identity::authority::Lives: UNRENEWED }
fields! { net::identity::authority::NodeKey: key_der csr_der }
members! { net::identity::authority::NodeKey: generate }
items! { net::identity::certificate: CERTIFICATE_MAX_BYTES Validity fingerprint peer_from_certificate named
is_authority_of good_until_ms key_hash }
fields! { net::identity::certificate::Validity: made_ms until_ms }
members! { net::identity::certificate::Validity: of life_ms is_due has_ended is_early }
items! { net::identity::known_keys: KnownKeys }
fields! { net::identity::known_keys::KnownKeys: access told now_ms next_end_ms }
members! { net::identity::known_keys::KnownKeys: at admits }
items! { net::identity::name: SERVER_NAME NAME_MAX_BYTES Named check uri parse }
variants! { net::identity::name::Named: Authority Peer }
items! { net::identity::password: PASSWORD_MAX_BYTES KeptPassword }
members! { net::identity::password::KeptPassword: of of_nobody parse to_text is }
items! { net::identity::pem: encode certificates private_key }
items! { net::identity::secrets: Secrets }
members! { net::identity::secrets::Secrets: fill }
variants! { net::identity::secrets::Secrets: System Simulated }
items! { net::identity::token: JoinToken secret_matches }
fields! { net::identity::token::JoinToken: ca_fingerprint id }
members! { net::identity::token::JoinToken: generate secret secret_hash }
items! { net::identity::trust: Trust }
fields! { net::identity::trust::Trust: believed links }
members! { net::identity::trust::Trust: hash }
items! { net::identity::user_token: PREFIX UserToken }
fields! { net::identity::user_token::UserToken: id }
members! { net::identity::user_token::UserToken: generate secret secret_hash }
items! { net::kind: CLIENT_REQUEST JOIN CERTIFICATE LOGIN APPEND BALLOT LEADER_TRANSFER READ_INDEX REPORT
PLACEMENT PULSE TRANSACTION VOTE_CHECK MESSAGE SNAPSHOT ADDED Shape Who Rule RULES allows }
fields! { net::kind::Rule: kind name shape who classes }
variants! { net::kind::Shape: Call Stream }
variants! { net::kind::Who: Known Members Anybody }
items! { net::listener: ConnectionLimits Listener Arrival Places Place }
variants! { net::listener::Arrival: Admitted TurnedAway }
fields! { net::listener::ConnectionLimits: all per_address }
members! { net::listener::Listener: bind address accept }
members! { net::listener::Places: new enter }
items! { net::passage: Passage }
fields! { net::passage::Passage: pieces checksum }
members! { net::passage::Passage: note }
items! { net::peers: BACKOFF_MIN_MS BACKOFF_MAX_MS Greeter Peers }
trait_members! { net::peers::Greeter: greet }
members! { net::peers::Peers: new greet_with set_addresses set_address add_address caller connection }
items! { net::renewal: RenewalError ask }
variants! { net::renewal::RenewalError: Connect Open Call Late Unknown Refused NotNow Identity }
items! { net::rpc: Caller ServeCounts serve FrameStream open_stream FRAME_MAX_BYTES CLIENT_CALL_MAX_BYTES
INLINE_MAX_BYTES BULK_INLINE_MAX_BYTES CALLS_IN_FLIGHT_MAX CALLS_QUEUED_MAX_BYTES LARGE_CALLS_MAX
inline_max_bytes call_max_bytes CallError Service ServeLimits }
variants! { net::rpc::CallError: NotSent Lost TooLarge(bytes) Busy }
members! { net::rpc::Caller: open call learn knows connection is_closed }
members! { net::rpc::FrameStream: send recv finish }
fields! { net::rpc::ServeCounts: malformed not_taken panics }
members! { net::rpc::ServeCounts: open }
fields! { net::rpc::ServeLimits: calls_in_flight large_calls streams frame_max_bytes output_pause_bytes
output_max_bytes stall_ms lifetime_ms }
members! { net::rpc::ServeLimits: for_class }
trait_members! { net::rpc::Service: call stream }
items! { net::tls: provider roots chain key client server server_for }
items! { net::transport: quic sim Peer CONNECT_TIMEOUT_MS IDLE_TIMEOUT_MS source Class Address Pipe
TransportCounts Transport places Connection ConnectError }
fields! { net::transport::Address: 0 }
members! { net::transport::Class: ALL admits }
variants! { net::transport::Class: Control Append Bulk Client Join }
variants! { net::transport::ConnectError: Resolve(address source) Unreachable(address source)
Identity(address reason) Refused(address reason) Full(address reason) Closed }
trait_members! { net::transport::Connection: peer class key_hash remote_addr open accept closed close }
variants! { net::transport::Peer: Node Client Stranger }
fields! { net::transport::Pipe: reader writer }
trait_members! { net::transport::Transport: connect places accept believe_only counts local_addr close }
fields! { net::transport::TransportCounts: sent_bytes received_bytes crowd handshake identity }
items! { net::transport::quic: UNKNOWN Windows windows now_ms KEEP_ALIVE_MS HANDSHAKE_TIMEOUT_MS
HANDSHAKES_MAX HANDSHAKES_UNCHECKED_MAX HANDSHAKES_PER_ADDRESS_MAX HANDSHAKES_UNCHECKED_PER_ADDRESS_MAX
CONNECTIONS_MAX CONNECTIONS_PER_ADDRESS_MAX CLIENTS_MAX STRANGERS_MAX Security BindError QuicTransport }
variants! { net::transport::quic::BindError: NotLoopback CannotListen Identity Tls Socket(address source) }
members! { net::transport::quic::QuicTransport: bind show }
variants! { net::transport::quic::Security: Mutual(identity cluster_id) JoinOnly(expect_ca_fingerprint)
Insecure(claim) }
fields! { net::transport::quic::Windows: window_bytes streams send_bytes }
items! { net::transport::sim: STREAM_BUFFER_MAX_BYTES ACCEPT_QUEUE_MAX SimNet SimTransport }
members! { net::transport::sim::SimNet: new transport partition partition_one_way cut reset hold_back
set_latency written connections }
items! { net::wire: access_request credential_revoke backup_request admin_request why_get plan_get request
reply login_request append_reply step_request step_reply placement_step message_request ReadOptions Get
GetReply Row Range RangeReply WriteRequest MapRequest MapReply Leader Consistency Rows ChangesRequest
ChangesReply Change VersionsRequest VersionsReply KeyVersion ChangeKind AccessRequest AccessList AccessWhy
AccessEnforce UserAdd UserRemove UserGrant RolePut RoleRemove CertificateIssue AccessRescue UserTokenNew
PasswordSet CredentialRevoke AuthorityOrder AuthorityState AccessReply Secret AuthorityOrderKind
BackupRequest HistoryHold BackupsGet BackupReply AdminRequest TokenNew TokenRevoke UpgradeOrder TokenList
ScriptLoad ScriptFlush ConfigSet NodeOrder LeadSet LeadReply ShardSplit ShardMerge SplitReply WhyGet
MetaGet AdminReply PlanApply PlanList PlanStop PlanGet Plan PlannedChange NodeRoom MigrationBegin
MigrationOrder MigrationList MigrationStatus UpgradeOrderKind NodeOrderKind MigrationOrderKind
StatusRequest StatusReply NodeStatus RedisStatus ClientSeen TransactionTrouble OldLock Link ReplicaStatus
MonitorRequest MonitorReply NodeLoad ShardLoad Moment Event DigestRequest DigestReply AuditRequest
AuditReply EventKind FreshRequest FreshReply CommitRequest OutcomeRequest OutcomeReply OutcomeState
Request Reply Failure FailureCode JoinRequest JoinReply CertificateRequest CertificateReply LoginRequest
TokenProof PasswordProof LoginReply Append AppendReply PartialSuccess Ballot BallotReply LeaderTransfer
LeaderTransferReply ReadIndex ReadIndexReply VoteCheck HeldVote VoteCheckReply SnapshotOffer SnapshotChunk
SnapshotReply StepRequest Fate StepReply LeaderTime Known KnownShard Voters Trace TraceWait TraceLock
TraceAbort Found PeerFailure Report ReportReply MemberAddress Pulse PulseReply Life Sleep Rouse
PlacementStep Prepare Leftover Compare Throttle PlacementReply Progress Sent MessageRequest Missed Notice
Publish Listeners MessageReply ListenersReply AbortCause PeerFailureCode }
members! { net::wire::AbortCause: is_valid from_i32 as_str_name from_str_name }
variants! { net::wire::AbortCause: AbortUnspecified AbortChanged AbortHeld AbortCondition AbortSilent
AbortUnreachable AbortRefused }
fields! { net::wire::AccessEnforce: off }
fields! { net::wire::AccessReply: enforced users roles credentials allowed sentence certificate_der ca_der
token authority }
fields! { net::wire::AccessRequest: body }
fields! { net::wire::AccessRescue: csr_der }
fields! { net::wire::AccessWhy: user verb key }
fields! { net::wire::AdminReply: token tokens rows migrations plan lead sentences plans split gone access
backup }
fields! { net::wire::AdminRequest: body }
fields! { net::wire::Append: shard replica vote previous committed entries clock }
fields! { net::wire::AppendReply: body }
fields! { net::wire::AuditReply: lines }
fields! { net::wire::AuditRequest: limit }
fields! { net::wire::AuthorityOrder: order }
members! { net::wire::AuthorityOrder: order set_order }
members! { net::wire::AuthorityOrderKind: is_valid from_i32 as_str_name from_str_name }
variants! { net::wire::AuthorityOrderKind: AuthorityLook AuthorityReplace AuthorityForget }
fields! { net::wire::AuthorityState: stage fingerprint waiting_for past_until_ms }
fields! { net::wire::BackupReply: last schedule log }
fields! { net::wire::BackupRequest: body }
fields! { net::wire::Ballot: shard replica vote last leadership_transfer pre_vote }
fields! { net::wire::BallotReply: vote granted last failure }
fields! { net::wire::CertificateIssue: user csr_der ttl_ms }
fields! { net::wire::CertificateReply: refused certificate_der ca_der retry }
fields! { net::wire::CertificateRequest: csr_der }
fields! { net::wire::Change: key stamp kind value expires_at_ms }
members! { net::wire::Change: kind set_kind }
members! { net::wire::ChangeKind: is_valid from_i32 as_str_name from_str_name }
variants! { net::wire::ChangeKind: ChangePut ChangeDeleted ChangeExpired ChangeCollection }
fields! { net::wire::ChangesReply: changes settled rest }
fields! { net::wire::ChangesRequest: shard start end after settle wait_ms }
fields! { net::wire::ClientSeen: name key_hash silent_ms }
fields! { net::wire::CommitRequest: identity transaction again }
fields! { net::wire::Compare: attempt start end watermark }
fields! { net::wire::ConfigSet: name value reset }
members! { net::wire::Consistency: is_valid from_i32 as_str_name from_str_name }
variants! { net::wire::Consistency: Linearizable Session Stale }
fields! { net::wire::CredentialRevoke: whose }
fields! { net::wire::DigestReply: applied_index digest keys }
fields! { net::wire::DigestRequest: shard }
fields! { net::wire::Event: number at_ms kind shard node node_before }
members! { net::wire::Event: kind set_kind }
members! { net::wire::EventKind: is_valid from_i32 as_str_name from_str_name }
variants! { net::wire::EventKind: EventUnspecified EventLeader EventSilent EventBack }
fields! { net::wire::Failure: code message leader_node map_version }
members! { net::wire::Failure: code set_code }
members! { net::wire::FailureCode: is_valid from_i32 as_str_name from_str_name }
variants! { net::wire::FailureCode: FailureUnspecified FailureNotLeader FailureWrongShard FailureBusy
FailureTimeout FailureUnknown FailureInvalid FailureForbidden FailureTooOld FailureNotFound
FailureInternal FailureFull FailureConflict FailureTooLarge FailureNotYet }
fields! { net::wire::Fate: transaction home at fresh heartbeat }
fields! { net::wire::Found: version }
fields! { net::wire::FreshReply: at }
fields! { net::wire::FreshRequest: over }
fields! { net::wire::Get: shard key options more collections }
fields! { net::wire::GetReply: row more }
fields! { net::wire::HeldVote: shard replica term leader }
fields! { net::wire::HistoryHold: name for_ms }
fields! { net::wire::JoinReply: refused node cluster_id certificate_der ca_der meta_replica nodes
redirect_node redirect retry }
fields! { net::wire::JoinRequest: token_id secret csr_der quic http zone weight versions }
fields! { net::wire::KeyVersion: key version }
fields! { net::wire::Known: map_version beyond }
fields! { net::wire::KnownShard: shard voters }
fields! { net::wire::LeadReply: before write_pause_us }
fields! { net::wire::LeadSet: shard node }
fields! { net::wire::Leader: shard node }
fields! { net::wire::LeaderTime: time end }
fields! { net::wire::LeaderTransfer: shard replica from last heir }
fields! { net::wire::LeaderTransferReply: failure }
fields! { net::wire::Leftover: attempt after }
fields! { net::wire::Life: number drawn log began_at reaches }
fields! { net::wire::Link: node round_trip_us }
fields! { net::wire::Listeners: channels pattern }
members! { net::wire::Listeners: pattern }
fields! { net::wire::ListenersReply: counts channels patterns }
fields! { net::wire::LoginReply: refused user cluster_id certificate_der ca_der members redirect retry }
fields! { net::wire::LoginRequest: csr_der proof }
fields! { net::wire::MapReply: version cluster_id nodes shards leaders }
fields! { net::wire::MapRequest: newest databases }
fields! { net::wire::MemberAddress: node quic key_hash }
fields! { net::wire::MessageReply: receivers listeners missed declined }
fields! { net::wire::MessageRequest: body }
fields! { net::wire::MetaGet: start end }
fields! { net::wire::MigrationBegin: shard from_node to_node force keep_p99_us }
fields! { net::wire::MigrationOrder: id order }
members! { net::wire::MigrationOrder: order set_order }
members! { net::wire::MigrationOrderKind: is_valid from_i32 as_str_name from_str_name }
variants! { net::wire::MigrationOrderKind: OrderUnspecified OrderPause OrderResume OrderCancel OrderUndo }
fields! { net::wire::MigrationStatus: id shard source_node target_node stage state bytes_done bytes_total
bytes_per_s write_pause_us reason started_at_ms ended_at_ms undo_left_ms keep_p99_us p99_before_us
p99_during_us p99_after_us left_ms }
members! { net::wire::MigrationStatus: condition }
fields! { net::wire::Missed: ago_ms }
fields! { net::wire::Moment: number at_ms lasted_ms read_counts write_counts }
fields! { net::wire::MonitorReply: node term now_ms map nodes node_loads shard_loads migrations plans moments
events replicas backups }
fields! { net::wire::MonitorRequest: map_version term moment event databases }
fields! { net::wire::NodeLoad: node cpu_permille clock_ahead_ms redis_per_s }
fields! { net::wire::NodeOrder: node order force dry_run }
members! { net::wire::NodeOrder: order set_order }
members! { net::wire::NodeOrderKind: is_valid from_i32 as_str_name from_str_name }
variants! { net::wire::NodeOrderKind: NodeUnspecified NodeDrain NodeUndrain NodeRemove }
fields! { net::wire::NodeRoom: node free_bytes needed_bytes }
fields! { net::wire::NodeStatus: node version clock uptime_ms silent_ms replicas wal_bytes memtable_bytes
state quic http free_bytes reserve_bytes latency_counts write_latency_counts cpu_ms processors
memory_bytes disk_bytes wall_ms certificate_until_ms links versions stamps_ahead_ms transactions key_hash
clients certificate_life_ms authorities redis }
members! { net::wire::NodeStatus: condition }
fields! { net::wire::Notice: database key came more }
fields! { net::wire::OldLock: shard by home held_ms }
fields! { net::wire::OutcomeReply: state committed_at sentences has_heartbeat }
members! { net::wire::OutcomeReply: state set_state }
fields! { net::wire::OutcomeRequest: transaction home why }
members! { net::wire::OutcomeState: is_valid from_i32 as_str_name from_str_name }
variants! { net::wire::OutcomeState: OutcomeUnspecified OutcomeCommitted OutcomeAborted OutcomeUndecided
OutcomeUnknown }
fields! { net::wire::PartialSuccess: up_to }
fields! { net::wire::PasswordProof: user password }
fields! { net::wire::PasswordSet: user password }
fields! { net::wire::PeerFailure: code message }
members! { net::wire::PeerFailure: code set_code }
members! { net::wire::PeerFailureCode: is_valid from_i32 as_str_name from_str_name }
variants! { net::wire::PeerFailureCode: PeerUnspecified PeerNoSuchReplica PeerBusy PeerFailed PeerClock
PeerNotLeader PeerFull }
fields! { net::wire::PlacementReply: done membership progress applied_index last_index epoch failure leader
asked_index write_pause_us sent birth prepared middle middle_later frozen_by attempts_over taking
taking_after taking_all tidied_index stored_bytes leftover leftover_too_large rows_digest digest_watermark
log_bytes throttled_bytes outrun }
fields! { net::wire::PlacementStep: shard seen_membership throttle step }
fields! { net::wire::Plan: changes room bytes_per_s concurrent made_for }
fields! { net::wire::PlanApply: made_for moves }
fields! { net::wire::PlanGet: what }
fields! { net::wire::PlanStop: id }
fields! { net::wire::PlannedChange: shard from_node to_node reason bytes margin }
fields! { net::wire::Prepare: at child }
fields! { net::wire::Progress: replica matched_index missing_bytes }
fields! { net::wire::Publish: channel message passed_on life number members }
fields! { net::wire::Pulse: incarnation sleep rouse own seen }
fields! { net::wire::PulseReply: incarnation asleep has_room time_ms wall_ms removed own seen answers }
fields! { net::wire::Range: shard start end limit reverse options keys_only which known }
members! { net::wire::Range: which set_which }
fields! { net::wire::RangeReply: rows next at }
fields! { net::wire::ReadIndex: shard replica }
fields! { net::wire::ReadIndexReply: index clock failure }
fields! { net::wire::ReadOptions: consistency at seen }
members! { net::wire::ReadOptions: consistency set_consistency }
fields! { net::wire::RedisStatus: address connections commands errors }
fields! { net::wire::ReplicaStatus: shard replica state term leader_replica applied_index last_index
flushed_index keys bytes epoch membership start end highest_stamp watermark asked_index digest operations
birth birth_replicas has_foreign latency_counts }
members! { net::wire::ReplicaStatus: condition is_leader is_damaged }
fields! { net::wire::Reply: stamp body }
fields! { net::wire::Report: status own }
fields! { net::wire::ReportReply: accepted clock meta_replica time_ms wall_ms members seen }
fields! { net::wire::Request: id timeout_ms map_version body }
fields! { net::wire::RolePut: role replace }
fields! { net::wire::RoleRemove: name }
fields! { net::wire::Rouse: shard replica }
fields! { net::wire::Row: key value stamp expires_at_ms kind }
members! { net::wire::Rows: is_valid from_i32 as_str_name from_str_name }
variants! { net::wire::Rows: Values Keys All }
fields! { net::wire::ScriptLoad: text }
fields! { net::wire::Secret: text }
fields! { net::wire::Sent: replica bytes file_bytes }
fields! { net::wire::ShardLoad: shard operations_per_s p99_us }
fields! { net::wire::ShardMerge: shard }
fields! { net::wire::ShardSplit: shard at }
fields! { net::wire::Sleep: shard replica leader term last_index }
fields! { net::wire::SnapshotChunk: offset crc bytes lz4 }
fields! { net::wire::SnapshotOffer: shard replica vote last membership bytes digest }
fields! { net::wire::SnapshotReply: vote failure }
fields! { net::wire::SplitReply: child at later }
fields! { net::wire::StatusReply: nodes now }
fields! { net::wire::StatusRequest: cluster }
fields! { net::wire::StepReply: leader_node known body }
fields! { net::wire::StepRequest: shard timeout_ms body }
fields! { net::wire::Throttle: replica bytes_per_s }
fields! { net::wire::TokenNew: ttl_ms uses }
fields! { net::wire::TokenProof: id secret }
fields! { net::wire::TokenRevoke: id }
fields! { net::wire::Trace: carried_out awaited waits locks aborted }
fields! { net::wire::TraceAbort: cause key by }
members! { net::wire::TraceAbort: cause set_cause }
fields! { net::wire::TraceLock: shard key keys held_ms }
fields! { net::wire::TraceWait: key behind }
fields! { net::wire::TransactionTrouble: old_locks aborted key of_key }
fields! { net::wire::UpgradeOrder: order }
members! { net::wire::UpgradeOrder: order set_order }
members! { net::wire::UpgradeOrderKind: is_valid from_i32 as_str_name from_str_name }
variants! { net::wire::UpgradeOrderKind: UpgradeUnspecified UpgradeHold UpgradeFinish }
fields! { net::wire::UserAdd: name roles }
fields! { net::wire::UserGrant: name add take }
fields! { net::wire::UserRemove: name }
fields! { net::wire::UserTokenNew: user ttl_ms }
fields! { net::wire::VersionsReply: versions next next_stamp }
fields! { net::wire::VersionsRequest: shard start start_stamp end after upto }
fields! { net::wire::VoteCheck: votes }
fields! { net::wire::VoteCheckReply: held understood }
fields! { net::wire::Voters: nodes }
fields! { net::wire::WhyGet: what }
fields! { net::wire::WriteRequest: shard write }
items! { net::wire::access_request: Body }
members! { net::wire::access_request::Body: encoded_len }
oneof! { net::wire::access_request::Body }
variants! { net::wire::access_request::Body: List Why Enforce UserAdd UserRemove UserGrant RolePut RoleRemove
CertificateIssue CredentialRevoke UserTokenNew PasswordSet Rescue Authority }
items! { net::wire::admin_request: Body }
members! { net::wire::admin_request::Body: encoded_len }
oneof! { net::wire::admin_request::Body }
variants! { net::wire::admin_request::Body: TokenNew TokenRevoke ConfigSet NodeOrder TokenList MetaGet
MigrationBegin MigrationOrder MigrationList PlanGet LeadSet WhyGet PlanApply PlanList PlanStop ShardSplit
ShardMerge UpgradeOrder Access ScriptLoad ScriptFlush Backup }
items! { net::wire::append_reply: Body }
members! { net::wire::append_reply::Body: encoded_len }
oneof! { net::wire::append_reply::Body }
variants! { net::wire::append_reply::Body: Success Partial Conflict HigherVote Failure }
items! { net::wire::backup_request: Body }
members! { net::wire::backup_request::Body: encoded_len }
oneof! { net::wire::backup_request::Body }
variants! { net::wire::backup_request::Body: Hold Get Done Schedule Log Logged }
items! { net::wire::credential_revoke: Whose }
members! { net::wire::credential_revoke::Whose: encoded_len }
oneof! { net::wire::credential_revoke::Whose }
variants! { net::wire::credential_revoke::Whose: User Node Id }
items! { net::wire::login_request: Proof }
members! { net::wire::login_request::Proof: encoded_len }
oneof! { net::wire::login_request::Proof }
variants! { net::wire::login_request::Proof: Token Password }
items! { net::wire::message_request: Body }
members! { net::wire::message_request::Body: encoded_len }
oneof! { net::wire::message_request::Body }
variants! { net::wire::message_request::Body: Publish Listeners Notice Missed }
items! { net::wire::placement_step: Step }
members! { net::wire::placement_step::Step: encoded_len }
oneof! { net::wire::placement_step::Step }
variants! { net::wire::placement_step::Step: AddLearner ChangeVoters RemoveMember Verify HandOver Split Settle
Prepare Middle Tidy Freeze Forgo TakeOver Ingest Leftover Compare BusyMiddle }
items! { net::wire::plan_get: What }
members! { net::wire::plan_get::What: encoded_len }
oneof! { net::wire::plan_get::What }
variants! { net::wire::plan_get::What: DrainNode JoinNode Rebalance Move }
items! { net::wire::reply: Body }
members! { net::wire::reply::Body: encoded_len }
oneof! { net::wire::reply::Body }
variants! { net::wire::reply::Body: Failure Get Range Write Map Status Digest Admin Monitor Fresh Commit
Outcome Changes Audit Versions }
items! { net::wire::request: Body }
members! { net::wire::request::Body: encoded_len }
oneof! { net::wire::request::Body }
variants! { net::wire::request::Body: Get Range Write Map Status Digest Admin Monitor Fresh Commit Outcome
Changes Audit Versions }
items! { net::wire::step_reply: Body }
members! { net::wire::step_reply::Body: encoded_len }
oneof! { net::wire::step_reply::Body }
variants! { net::wire::step_reply::Body: Failure Outcome Fate Time Get LeaderTime Trace }
items! { net::wire::step_request: Body }
members! { net::wire::step_request::Body: encoded_len }
oneof! { net::wire::step_request::Body }
variants! { net::wire::step_request::Body: Step Fate Time Get LeaderTime Trace }
items! { net::wire::why_get: What }
members! { net::wire::why_get::What: encoded_len }
oneof! { net::wire::why_get::What }
variants! { net::wire::why_get::What: Shard Node Migration }
