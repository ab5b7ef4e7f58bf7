//! The public items of `model` in release 0.2.0.

use nodenomad::model;

items! { model: wire id life time cluster_time key row collection feed version repeat txn retention evaluate
system config map token access backup ring assign placement leadership sizing membership forecast job
state why latency script glob history merge migration pacing plan split verify }
items! { model::access: rights directory Directory User Rights NAME_MAX_BYTES USERS_MAX ROLES_MAX RULES_MAX
ROLES_OF_USER_MAX CREDENTIALS_MAX ADMIN Verb Rule AccessError BUILT_IN built_in check_name check_role }
variants! { model::access::AccessError: Name Verb Prefix System Rules Full(most what) BuiltIn }
members! { model::access::Directory: set is_enforced is_same user users roles credentials credential
credentials_of owner_of_key rules check_room_for_user check_room_for_role check_room_for_credential
somebody_may_change_rights why }
members! { model::access::Rights: of allows allows_key allows_range }
fields! { model::access::Rule: verb prefix }
members! { model::access::Rule: parse to_wire }
fields! { model::access::User: record rights }
members! { model::access::Verb: ALL name of takes_keys }
variants! { model::access::Verb: Read Write Monitor Operate Config Access }
items! { model::access::directory: Directory User Owner key_id password_id key_record public first_user }
members! { model::access::directory::Directory: set is_enforced is_same user users roles credentials
credential credentials_of owner_of_key rules check_room_for_user check_room_for_role
check_room_for_credential somebody_may_change_rights why }
members! { model::access::directory::Owner<'static>: of }
variants! { model::access::directory::Owner<'static>: Node User }
fields! { model::access::directory::User: record rights }
items! { model::access::rights: Rights }
members! { model::access::rights::Rights: of allows allows_key allows_range }
items! { model::assign: Site Placed Share Balance assign copies }
members! { model::assign::Balance: replicas zone_max share load is_uneven add take crowded fullest }
fields! { model::assign::Placed: ring_position nodes stays }
fields! { model::assign::Share: exact low high }
fields! { model::assign::Site: node zone weight }
items! { model::backup: HOLD_MAX_MS HOLDS_MAX HELD_MAX_TIMES HELD_MAX_BYTES EVERY_MIN_MS EVERY_MAX_MS
LOG_KEEP_MIN_MS LOG_KEEP_MAX_MS LOG_LATE_MS Holds Backups }
fields! { model::backup::Backups: holds schedule last log }
members! { model::backup::Backups: set due_at_ms overdue_ms }
members! { model::backup::Holds: since spare }
items! { model::cluster_time: Reading Told ClusterTime not_passed_by_most }
members! { model::cluster_time::ClusterTime: at put_right }
variants! { model::cluster_time::ClusterTime: New Known(offset_ms) }
fields! { model::cluster_time::Reading: counter_ms wall_ms }
fields! { model::cluster_time::Told: asked_ms heard_ms time_ms wall_ms }
items! { model::collection: chance dict list sorted_set stream PageNumber Pages Sizes Stop Kind End Changes
Collection may_have_pages }
fields! { model::collection::Changes: head pages }
trait_members! { model::collection::Collection<'static>: KIND open finish }
variants! { model::collection::End: First Last }
members! { model::collection::Kind: name of }
variants! { model::collection::Kind: Hash Set List SortedSet Stream }
trait_members! { model::collection::Pages: page sizes }
fields! { model::collection::Sizes: head_bytes page_bytes apart_bytes }
variants! { model::collection::Stop: Missing Damaged }
items! { model::collection::chance: Chance }
members! { model::collection::chance::Chance: new number below some_below }
items! { model::collection::dict: FEW_MAX Hash Set Dict }
members! { model::collection::dict::Dict<'static, true>: len is_empty look_for contains get value_bytes put remove
names longest_bytes all scan draw draw_different }
items! { model::collection::list: List }
members! { model::collection::list::List<'static>: len is_empty range insert push replace remove pop
item_bytes find }
items! { model::collection::sorted_set: SortedSet }
members! { model::collection::sorted_set::SortedSet<'static>: len is_empty look_for look_for_places score put
remove rank below before range remove_range scan draw draw_different }
items! { model::collection::stream: Id Stream }
fields! { model::collection::stream::Id: ms sequence }
members! { model::collection::stream::Id: MAX next previous }
fields! { model::collection::stream::Stream<'static>: last last_deleted added }
members! { model::collection::stream::Stream<'static>: len is_empty append below range remove delete }
items! { model::config: HEARTBEAT_MIN_MS HEARTBEAT_MAX_MS Settings Unit Allowed Setting ConfigError TABLE
setting }
variants! { model::config::Allowed: OneOf Between ZeroOrBetween }
variants! { model::config::ConfigError: Unknown(name suggestion) Unreadable(name value expected)
NotAllowed(name value expected) }
fields! { model::config::Setting: name default unit allowed doc }
members! { model::config::Setting: parse get show }
fields! { model::config::Settings: replicas retention_ms value_max_bytes silent_after_ms memtable_bytes
log_keep_bytes disk_reserve_bytes heartbeat_ms hibernate_after_ms undo_window_ms migration_bytes_per_s
max_concurrent_migrations rebalance migration_keep_p99_ms balance_leaders split_bytes split_per_s
merge_after_ms upgrade_settle_ms member_certificate_ms client_certificate_ms }
members! { model::config::Unit: parse }
variants! { model::config::Unit: Count Milliseconds Bytes }
items! { model::evaluate: Taking from_row to_row check_operations holds Fate committed_at part_of touch_of
RULES OPERATIONS_MAX ShardState Birth Rows Holder ApplyError WriteError check }
variants! { model::evaluate::ApplyError<()>: UnknownRules(found) Malformed Rows }
fields! { model::evaluate::Birth: child membership leader }
members! { model::evaluate::Birth: on }
variants! { model::evaluate::Fate: Committed Aborted Undecided Forgotten }
fields! { model::evaluate::Holder: id home since }
trait_members! { model::evaluate::Rows: newest changed_since write write_late hold }
fields! { model::evaluate::ShardState: shard range epoch highest_stamp ceiling watermark repeats birth
frozen_by attempts_over taking version txns }
members! { model::evaluate::ShardState: is_frozen fate new from_wire to_wire members_changed is_settled
birth_id birth_replicas remembers refusal }
fields! { model::evaluate::Taking: attempt after rest }
variants! { model::evaluate::WriteError: Count Key KeyTwice NoChange }
items! { model::feed: ChangeSet Order FirstVersions VersionPage VersionQuery version_bytes Change ChangeKind
ChangePage changes_of Earliest }
fields! { model::feed::Change: key stamp kind }
members! { model::feed::Change: of expired bytes }
variants! { model::feed::ChangeKind: Put(value expires_at_ms) Collection Deleted Expired }
fields! { model::feed::ChangePage: changes settled }
fields! { model::feed::ChangeSet: stamp changes }
members! { model::feed::Earliest: new add page }
members! { model::feed::FirstVersions: new add page }
members! { model::feed::Order: told parts range settled is_ahead hear next_set wanted }
fields! { model::feed::VersionPage: versions next }
fields! { model::feed::VersionQuery: range start_stamp after upto }
items! { model::forecast: Change forecast evened_out of_proposal settled with_state }
fields! { model::forecast::Change: shard from to reason margin }
items! { model::glob: matches prefix }
items! { model::history: STATES_MAX judge Anomaly Circle Outcome Transaction judge_transactions Operation
Action Swapped Verdict }
members! { model::history::Action: step }
variants! { model::history::Action: Get(found) Put(value) Delete(existed) Cas(expected value told)
Incr(by sum) }
variants! { model::history::Anomaly: Diverged(list) Strange(list element) AbortedRead(list element)
PartRead(list element) Circle(kind transactions) }
variants! { model::history::Circle: Writes Reads OneUnseen Unseen Time }
fields! { model::history::Operation: client begin end action }
variants! { model::history::Outcome: Committed Aborted Unknown }
variants! { model::history::Swapped: Done Failed(found) Unknown }
fields! { model::history::Transaction: begin end outcome reads appends }
variants! { model::history::Verdict: Linearizable Impossible(operation state) Undecided }
items! { model::id: NotAnId NodeId ShardId ReplicaId MigrationId PlanId listed }
fields! { model::id::MigrationId: 0 }
fields! { model::id::NodeId: 0 }
fields! { model::id::PlanId: 0 }
fields! { model::id::ReplicaId: 0 }
fields! { model::id::ShardId: 0 }
members! { model::id::ShardId: META }
items! { model::job: verify pacing shard_record membership_change migration plan split merge CAUGHT_UP_ENTRIES
Observation Step is_swap next dropped finished joint map_repair replicas Reason }
fields! { model::job::Observation: membership applied_index last_index epoch matched alive gone damaged outrun
retired leader asked_index words now_ms }
variants! { model::job::Reason: NoLeader Uncommitted CatchingUp(replica entries) Silent Gone Damaged Outrun
Retired NoQuorum Differs Split Verifying Preparing Making Trimming TooLarge Slow Paused Cancelled
Window(left_ms) Changed Malformed }
variants! { model::job::Step: AddLearner ChangeVoters RemoveMember Verify HandOver Wait Advance Back
Finish(replicas epoch retired) Abandon(reason retired) }
items! { model::job::membership_change: CAUGHT_UP_ENTRIES Observation Step next is_swap }
fields! { model::job::membership_change::Observation: membership applied_index last_index epoch matched alive
gone damaged outrun retired leader asked_index words now_ms }
variants! { model::job::membership_change::Step: AddLearner ChangeVoters RemoveMember Verify HandOver Wait
Advance Back Finish(replicas epoch retired) Abandon(reason retired) }
items! { model::job::merge: WAIT_MAX_MS FROZEN_MAX_MS Side MergeStatus Step Which next merged }
fields! { model::job::merge::MergeStatus: left right left_job right_job tidy same alive gone damaged now_ms }
fields! { model::job::merge::Side: membership applied_index epoch frozen_by attempts_over taking taking_all
stored_bytes has_birth }
variants! { model::job::merge::Step: Wait Check(index) StandStill Freeze Copy Compare Decide TakeOver
Record(epoch) GiveUp ForgoRight ForgoLeft End }
variants! { model::job::merge::Which: Left Right }
items! { model::job::migration: KEPT_MS KEPT_MAX MOVES_MAX Stage MoveRequest MigrationRefusal Move begin check
Order ordered superseded outrun turned_back end }
variants! { model::job::migration::MigrationRefusal: NoShard NoNode Votes(shard node) NoVote(shard from nodes)
Reelected(shard from to) NoMember(node state) Silent(node silent_ms) There(shard node)
NotThere(shard from nodes) NoRoom(shard node needed_bytes free_bytes) Together(shard node other zone)
NoQuorum(shard alive voters) Moving Busy(shard reason) TooMany NotUnderWay CutOver NotCutOver GoingBack
Drains(id node) WindowOver }
members! { model::job::migration::Move: proposed proposal job }
fields! { model::job::migration::MoveRequest: shard from to force keep_p99_us }
variants! { model::job::migration::Order: Pause Resume Cancel Undo Keep }
members! { model::job::migration::Stage: ALL of of_word }
variants! { model::job::migration::Stage: Prepare Transfer Verify Update Cleanup }
items! { model::job::pacing: MIN_BYTES_PER_S SAMPLES_MIN bearable_us Pacing }
fields! { model::job::pacing::Pacing: bytes_per_s }
members! { model::job::pacing::Pacing: after }
items! { model::job::plan: MOVES_MAX PLANS_MAX PlanRefusal placement_of begin active Stands Next next stopped
is_served }
variants! { model::job::plan::Next: Begin(index proposed) Rewrite Close Wait }
variants! { model::job::plan::PlanRefusal: Empty TooLong Twice Changed Another Move(number refusal) NoPlan }
variants! { model::job::plan::Stands: UnderWay Served Ended Forgotten }
items! { model::job::shard_record: joint finished map_repair dropped replicas }
items! { model::job::split: SplitStatus Step WAIT_MAX_MS PREPARE_MAX_MS next waits halves }
fields! { model::job::split::SplitStatus: membership applied_index epoch birth alive gone damaged made
prepared now_ms }
variants! { model::job::split::Step: Wait Split Fence Record(epoch) Settle End Abandon }
items! { model::job::verify: Digest Word Verdict judge }
variants! { model::job::verify::Verdict: Same Differs Split Wait Ask }
fields! { model::job::verify::Word: applied_index asked_index digest }
items! { model::key: KEY_MAX_BYTES VALUE_DEFAULT_MAX_BYTES VALUE_MAX_BYTES SYSTEM_PREFIX Database Key KeyRange
KeyError }
members! { model::key::Database: COUNT new number key range with_prefix }
members! { model::key::Key: FIRST FIRST_USER from_name from_internal successor beside sibling database
is_of_version_1 as_bytes to_bytes page pages owner_of_page page_number name to_name is_system }
variants! { model::key::KeyError: Empty TooLong(bytes) Keyspace }
fields! { model::key::KeyRange: start end }
members! { model::key::KeyRange: new of user system within_keyspace end_to_wire with_prefix contains is_empty
intersection }
items! { model::latency: Scale FINE COARSE add less between }
fields! { model::latency::Scale: first_us doublings }
members! { model::latency::Scale: part_us bound_us }
items! { model::leadership: STAYS_MS EVENED_AT_ONCE LeadershipRefusal heir Led HandOver relieve }
fields! { model::leadership::HandOver: shard from to heir }
variants! { model::leadership::LeadershipRefusal: NoShard NoNode NotThere(shard node voters)
Learner(shard node voters) Silent(node silent_ms) Damaged(shard node) }
fields! { model::leadership::Led: shard leader per_s stays }
items! { model::life: Life }
fields! { model::life::Life: number drawn log began_at reaches }
members! { model::life::Life: is_behind }
items! { model::map: WEIGHT_DEFAULT WEIGHT_MAX ClusterMap ShardMap Node NodeState Shard Replica Role
RecordError MapError Problem }
fields! { model::map::MapError: key source }
fields! { model::map::Node: id quic http zone weight joined_at_ms state meta_replica versions }
members! { model::map::NodeState: name }
variants! { model::map::NodeState: Member Draining Left }
variants! { model::map::Problem: Gap Overlap(first second range) Empty }
variants! { model::map::RecordError: Decode Key Text Misfiled NodeState Role }
fields! { model::map::Replica: id node role }
variants! { model::map::Role: Voter Learner }
fields! { model::map::Shard: id range epoch replicas ring_position by_itself }
members! { model::map::Shard: replica replica_on voters }
members! { model::map::ShardMap: set raise_version version cluster_id cluster_version is_version_held upgrade
shard_of shards_in shard shards node nodes shares_nodes members job jobs plans is_retired replicas_on
settings problems }
items! { model::membership: Order MembershipRefusal ordered is_gone }
variants! { model::membership::MembershipRefusal: NoNode Left Last Fewer(node left replicas)
Holds(node replicas) Quorum(node shard alive voters) }
variants! { model::membership::Order: Drain Undrain Remove }
items! { model::merge: WAIT_MAX_MS FROZEN_MAX_MS Side MergeStatus Step Which next merged }
fields! { model::merge::MergeStatus: left right left_job right_job tidy same alive gone damaged now_ms }
fields! { model::merge::Side: membership applied_index epoch frozen_by attempts_over taking taking_all
stored_bytes has_birth }
variants! { model::merge::Step: Wait Check(index) StandStill Freeze Copy Compare Decide TakeOver Record(epoch)
GiveUp ForgoRight ForgoLeft End }
variants! { model::merge::Which: Left Right }
items! { model::migration: KEPT_MS KEPT_MAX MOVES_MAX Stage MoveRequest MigrationRefusal Move begin check
Order ordered superseded outrun turned_back end }
variants! { model::migration::MigrationRefusal: NoShard NoNode Votes(shard node) NoVote(shard from nodes)
Reelected(shard from to) NoMember(node state) Silent(node silent_ms) There(shard node)
NotThere(shard from nodes) NoRoom(shard node needed_bytes free_bytes) Together(shard node other zone)
NoQuorum(shard alive voters) Moving Busy(shard reason) TooMany NotUnderWay CutOver NotCutOver GoingBack
Drains(id node) WindowOver }
members! { model::migration::Move: proposed proposal job }
fields! { model::migration::MoveRequest: shard from to force keep_p99_us }
variants! { model::migration::Order: Pause Resume Cancel Undo Keep }
members! { model::migration::Stage: ALL of of_word }
variants! { model::migration::Stage: Prepare Transfer Verify Update Cleanup }
items! { model::pacing: MIN_BYTES_PER_S SAMPLES_MIN bearable_us Pacing }
fields! { model::pacing::Pacing: bytes_per_s }
members! { model::pacing::Pacing: after }
items! { model::placement: stays_elected is_uneven rebalance JOBS_MAX JOBS_PER_NODE_MAX KEPT_MAX
TARGET_SILENT_MAX_MS META_VOTERS_MAX Liveness Limits Proposal Reason is_past_voters balance sound
may_start plan plan_within }
fields! { model::placement::Limits: jobs migrations kept jobs_per_node }
members! { model::placement::Limits: of NONE }
fields! { model::placement::Liveness: silence_ms damaged room_bytes stored_bytes unfit hears }
members! { model::placement::Liveness: silent_ms can_follow lacks_room }
fields! { model::placement::Proposal: shard add remove voters add_votes reason }
members! { model::placement::Proposal: is_migration job }
members! { model::placement::Reason: migrates }
variants! { model::placement::Reason: Meta Retired Damaged Repair Leave Drain Promote Grow Shrink Rebalance
Move }
items! { model::plan: MOVES_MAX PLANS_MAX PlanRefusal placement_of begin active Stands Next next stopped
is_served }
variants! { model::plan::Next: Begin(index proposed) Rewrite Close Wait }
variants! { model::plan::PlanRefusal: Empty TooLong Twice Changed Another Move(number refusal) NoPlan }
variants! { model::plan::Stands: UnderWay Served Ended Forgotten }
items! { model::repeat: CLIENTS_MAX OUTCOMES_MAX VALUE_KEPT_MAX_BYTES WINDOW_MAX RepeatTable RepeatSize
Verdict }
fields! { model::repeat::RepeatSize: clients outcomes }
members! { model::repeat::RepeatTable: judge outcome note size forgotten to_wire from_wire absorb }
variants! { model::repeat::Verdict: Fresh Repeat Refused }
items! { model::retention: HISTORY_FREE_BYTES retention_ms }
items! { model::ring: POINTS_PER_NODE Ring Candidates changed }
members! { model::ring::Ring: nodes candidates distance parts }
items! { model::row: RowKind Version Draft Life }
fields! { model::row::Draft: value life kind }
members! { model::row::Draft: version }
variants! { model::row::Life: Forever Until For(ms) }
members! { model::row::RowKind: number from_number }
variants! { model::row::RowKind: Value Collection Page }
fields! { model::row::Version: stamp expires_at value kind }
members! { model::row::Version: tombstone live_at expired_at }
items! { model::script: SCRIPT_MAX_BYTES DEPTH_MAX COMMANDS Step Act Condition Place ScriptError parse quoted
}
members! { model::script::Act: writes }
variants! { model::script::Act: Get(key) Put(key value) Del(key) Incr(key by) Range(start end)
If(conditions then otherwise) }
variants! { model::script::Condition: Is(key value) Absent(key) Exists(key) Version(key at) }
fields! { model::script::Place: line column }
fields! { model::script::ScriptError: place what unfinished }
fields! { model::script::Step: place act }
items! { model::sizing: SHARDS_MAX MERGED_MAX_BYTES Size By too_much too_little halving_key }
variants! { model::sizing::By: Size Load }
fields! { model::sizing::Size: shard live_bytes per_s stays }
items! { model::split: SplitStatus Step WAIT_MAX_MS PREPARE_MAX_MS next waits halves }
fields! { model::split::SplitStatus: membership applied_index epoch birth alive gone damaged made prepared
now_ms }
variants! { model::split::Step: Wait Split Fence Record(epoch) Settle End Abandon }
items! { model::state: ReplicaState NodeCondition MigrationState }
members! { model::state::MigrationState: of word is_settled }
variants! { model::state::MigrationState: Running Paused Waiting Done RolledBack Undone Failed Unknown }
members! { model::state::NodeCondition: of word }
variants! { model::state::NodeCondition: Up Draining Silent Leaving Unknown }
members! { model::state::ReplicaState: of word is_sound }
variants! { model::state::ReplicaState: Leader Follower Learner Candidate Recovering Failed Damaged Stopped
Missing Silent Unknown }
items! { model::system: NAME_MAX_BYTES SystemKey Counter Listing CounterError is_sealed is_name take_ids }
members! { model::system::Counter: name }
variants! { model::system::Counter: Node Shard Replica Job }
fields! { model::system::CounterError: found }
members! { model::system::Listing: range }
variants! { model::system::Listing: Config Holds Jobs Migrations Nodes Plans Retired Scripts Shards Tokens }
members! { model::system::SystemKey: key parse }
variants! { model::system::SystemKey: Access BackupSchedule BackupLog ClusterId ClusterVersion Config Hold
LastBackup Next Job Migration Node Plan Retired Role Script SealedCa Credential Shard Token User }
items! { model::time: CLOCK_BOUND_MS Timestamp Hlc ClockTooFarAhead }
fields! { model::time::ClockTooFarAhead: ahead_ms }
members! { model::time::Hlc: take now latest advance merge }
fields! { model::time::Timestamp: 0 }
members! { model::time::Timestamp: ZERO MAX from_ms ms plus previous }
items! { model::token: USES_MAX REPEAT_GRACE_MS Accepted TokenError consume public }
variants! { model::token::Accepted: Repeat(node) Fresh(node record) }
variants! { model::token::TokenError: Unknown Expired UsedUp Damaged }
items! { model::txn: NoTransactionName TransactionName range_of span_of KEYS_MAX WRITTEN_MAX_BYTES BYTES_MAX
PART_OPERATIONS_MAX COMMIT_LIMIT_MS LOCK_LIMIT_MS HORIZON_MS ENDED_MAX HELD_MAX_BYTES TxnId TxnTable Part
Held Reliance Need Touch End Open Obstacle }
fields! { model::txn::End: committed_at open }
fields! { model::txn::Held: by since draft }
variants! { model::txn::Need: There Unchanged }
fields! { model::txn::Obstacle: key by }
fields! { model::txn::Open: home others }
fields! { model::txn::Part: home since }
members! { model::txn::Part: told }
members! { model::txn::Reliance: from_wire to_wire }
variants! { model::txn::Reliance: Key Span }
variants! { model::txn::Touch: Look Change Remove }
fields! { model::txn::TxnId: begin client sequence }
members! { model::txn::TxnId: of from_wire to_wire identity }
members! { model::txn::TxnTable: to_wire from_wire is_idle is_full horizon has_open ended open parts part held
holder obstacle writer_in lock release end close forget split_off absorb }
items! { model::verify: Digest Word Verdict judge }
variants! { model::verify::Verdict: Same Differs Split Wait Ask }
fields! { model::verify::Word: applied_index asked_index digest }
items! { model::version: SUPPORTED TRANSACTIONS_SINCE ACCESS_SINCE DATABASES_SINCE ClusterVersion VersionRange
Stage stage }
fields! { model::version::ClusterVersion: 0 }
members! { model::version::ClusterVersion: FIRST from_wire to_wire next }
variants! { model::version::Stage: Newest Lacking(next members) Held(next) Ready(next) }
fields! { model::version::VersionRange: lowest highest }
members! { model::version::VersionRange: FIRST contains from_wire to_wire }
items! { model::why: transaction NodeClock Facts }
fields! { model::why::Facts<'static>: map settings liveness leaders waits clocks now_ms }
members! { model::why::Facts<'static>: shard job node }
fields! { model::why::NodeClock: ahead_ms stamps_ahead_ms }
items! { model::why::transaction: State Because Lock Facts }
variants! { model::why::transaction::Because: Changed Held Condition Silent Unreachable Refused }
fields! { model::why::transaction::Facts: state carried_out_by awaited waits locks because }
members! { model::why::transaction::Facts: of sentences }
fields! { model::why::transaction::Lock: shard first keys held_ms }
variants! { model::why::transaction::State: Committed Aborted Undecided Forgotten NobodyTells(shard) }
items! { model::wire: entry operation condition outcome reliance step log_entry Entry Verify Split Settled
Freeze Ingest Row RowVersion TakeOver Forgo Taking Birth Genesis Batch Write Identity Operation Condition
Put Delete Increment Check Get Outcome Applied Result ConditionFailed Refused Transaction Reliance Span
TransactionId Step Prepare Decide Abort Resolve Close Conflict Prepared Ended Locked Resolved Transactions
HeldPart HeldKey EndedTransaction ShardState Client Remembered LogId Member VoterSet Membership Vote
LogEntry VersionRange VersionRecord NodeRecord ShardRecord ReplicaRecord TokenRecord JobRecord MergeJob
SplitJob Migration MigrationRecord PlanRecord PlannedMove AuthorityRecord AccessRecord UserRecord
RoleRecord RuleRecord CredentialRecord HoldRecord BackupDone BackupSchedule BackupLog Refusal ReplicaRole
JobPhase Direction MigrationEnd CredentialKind }
fields! { model::wire::Abort: home }
fields! { model::wire::AccessRecord: enforced }
fields! { model::wire::Applied: results otherwise results_left_out }
fields! { model::wire::AuthorityRecord: certificate_der key_der next_certificate_der next_key_der next_signs
past_certificate_der past_until_ms links_der }
fields! { model::wire::BackupDone: place id at ended_at_ms bytes failed oldest_ms }
fields! { model::wire::BackupLog: place keep_ms since upto failed }
members! { model::wire::BackupLog: window_ms }
fields! { model::wire::BackupSchedule: place every_ms keep bytes_per_s }
fields! { model::wire::Batch: stamp ceiling watermark writes steps }
fields! { model::wire::Birth: child membership leader }
fields! { model::wire::Client: client lowest_awaited touched since remembered }
fields! { model::wire::Close: transactions }
fields! { model::wire::Condition: kind }
fields! { model::wire::ConditionFailed: operation present stamp value value_left_out }
fields! { model::wire::Conflict: key with }
members! { model::wire::CredentialKind: is_valid from_i32 as_str_name from_str_name }
variants! { model::wire::CredentialKind: CredentialUnspecified CredentialKey CredentialToken
CredentialPassword }
fields! { model::wire::CredentialRecord: id user node kind hash password created_at_ms expires_at_ms
obtained_by }
members! { model::wire::CredentialRecord: kind set_kind has_ended }
fields! { model::wire::Decide: part home above ends_at_ms others otherwise }
members! { model::wire::Direction: is_valid from_i32 as_str_name from_str_name }
variants! { model::wire::Direction: Forward Paused Back Undo Keep }
fields! { model::wire::Ended: committed_at }
fields! { model::wire::EndedTransaction: id committed_at home others }
fields! { model::wire::Entry: rules kind }
fields! { model::wire::Forgo: attempt }
fields! { model::wire::Freeze: attempt }
fields! { model::wire::Genesis: start end stamp }
fields! { model::wire::HeldKey: key value deleted expires_at ttl_ms since kind }
fields! { model::wire::HeldPart: id home since keys relies_on }
fields! { model::wire::HoldRecord: since until_ms }
fields! { model::wire::Identity: client sequence first_seen lowest_awaited }
fields! { model::wire::Increment: by }
fields! { model::wire::Ingest: attempt after rows rest version }
members! { model::wire::JobPhase: is_valid from_i32 as_str_name from_str_name }
variants! { model::wire::JobPhase: JobUnspecified JobLearn JobPromote JobRemove JobDone JobVerify }
fields! { model::wire::JobRecord: id shard add remove reason started_at_ms phase voters migration split merge
}
members! { model::wire::JobRecord: phase set_phase }
fields! { model::wire::Locked: key by home since }
fields! { model::wire::LogEntry: id payload }
fields! { model::wire::LogId: term index }
fields! { model::wire::Member: replica node }
fields! { model::wire::Membership: log_id configs members }
members! { model::wire::Membership: votes }
fields! { model::wire::MergeJob: attempt left right left_index frozen_at_ms because checked_index }
fields! { model::wire::Migration: source target voters_before direction because undo_window_ms cut_over_at_ms
write_pause_us bytes keep_p99_us p99_before_us p99_during_us p99_after_us }
members! { model::wire::Migration: direction set_direction }
members! { model::wire::MigrationEnd: is_valid from_i32 as_str_name from_str_name }
variants! { model::wire::MigrationEnd: EndUnspecified EndDone EndRolledBack EndUndone EndFailed }
fields! { model::wire::MigrationRecord: id shard migration phase end started_at_ms ended_at_ms }
members! { model::wire::MigrationRecord: phase set_phase end set_end }
fields! { model::wire::NodeRecord: node quic http zone weight joined_at_ms state meta_replica versions }
fields! { model::wire::Operation: key condition change }
fields! { model::wire::Outcome: stamp kind }
fields! { model::wire::PlanRecord: id moves started_at_ms ended_at_ms stopped }
fields! { model::wire::PlannedMove: shard from_node to_node migration over }
fields! { model::wire::Prepare: part home }
fields! { model::wire::Prepared: ends_at_ms results }
fields! { model::wire::Put: value ttl_ms kind }
members! { model::wire::Refusal: is_valid from_i32 as_str_name from_str_name }
variants! { model::wire::Refusal: Unspecified WrongEpoch OutOfBounds Forgotten Superseded NotANumber Overflow
StaleStamp Invalid TooMany }
fields! { model::wire::Refused: reason epoch }
members! { model::wire::Refused: reason set_reason }
fields! { model::wire::Reliance: there ends_at_ms what }
fields! { model::wire::Remembered: sequence outcome }
fields! { model::wire::ReplicaRecord: replica node role }
members! { model::wire::ReplicaRecord: role set_role }
members! { model::wire::ReplicaRole: is_valid from_i32 as_str_name from_str_name }
variants! { model::wire::ReplicaRole: RoleUnspecified RoleVoter RoleLearner }
fields! { model::wire::Resolve: committed_at }
fields! { model::wire::Resolved: end }
fields! { model::wire::Result: existed number found }
fields! { model::wire::RoleRecord: name rules }
fields! { model::wire::Row: key versions }
fields! { model::wire::RowVersion: stamp expires_at value deleted kind }
fields! { model::wire::RuleRecord: verb prefix }
fields! { model::wire::Settled: child }
fields! { model::wire::ShardRecord: shard start end epoch replicas ring_position by_itself }
fields! { model::wire::ShardState: shard start end epoch exists highest_stamp ceiling watermark forgotten
clients birth frozen_by attempts_over taking version transactions }
fields! { model::wire::Span: start end }
fields! { model::wire::Split: epoch at child membership leader }
fields! { model::wire::SplitJob: child at epoch membership ring_position by_itself }
fields! { model::wire::Step: identity kind }
fields! { model::wire::TakeOver: attempt }
fields! { model::wire::Taking: attempt after rest }
fields! { model::wire::TokenRecord: id secret_hash expires_at_ms uses_left used_by created_at_ms nodes }
fields! { model::wire::Transaction: snapshot relies_on conditions then otherwise }
fields! { model::wire::TransactionId: client sequence begin }
fields! { model::wire::Transactions: horizon parts ended }
fields! { model::wire::UserRecord: name roles created_at_ms }
fields! { model::wire::Verify: gently }
fields! { model::wire::VersionRange: lowest highest }
fields! { model::wire::VersionRecord: version held }
fields! { model::wire::Vote: term replica committed }
fields! { model::wire::VoterSet: replicas }
fields! { model::wire::Write: identity epoch operations }
items! { model::wire::condition: Kind }
members! { model::wire::condition::Kind: encoded_len }
oneof! { model::wire::condition::Kind }
variants! { model::wire::condition::Kind: Absent Value Stamp }
items! { model::wire::entry: Kind }
members! { model::wire::entry::Kind: encoded_len }
oneof! { model::wire::entry::Kind }
variants! { model::wire::entry::Kind: Genesis Batch Verify Split Settled Freeze Ingest TakeOver Forgo }
items! { model::wire::log_entry: Payload }
members! { model::wire::log_entry::Payload: encoded_len }
oneof! { model::wire::log_entry::Payload }
variants! { model::wire::log_entry::Payload: Normal Membership Blank }
items! { model::wire::operation: Change }
members! { model::wire::operation::Change: encoded_len }
oneof! { model::wire::operation::Change }
variants! { model::wire::operation::Change: Put Delete Increment Check Get }
items! { model::wire::outcome: Kind }
members! { model::wire::outcome::Kind: encoded_len }
oneof! { model::wire::outcome::Kind }
variants! { model::wire::outcome::Kind: Applied ConditionFailed Refused Conflict Prepared Ended Locked
Resolved }
items! { model::wire::reliance: What }
members! { model::wire::reliance::What: encoded_len }
oneof! { model::wire::reliance::What }
variants! { model::wire::reliance::What: Key Span }
items! { model::wire::step: Kind }
members! { model::wire::step::Kind: encoded_len }
oneof! { model::wire::step::Kind }
variants! { model::wire::step::Kind: Prepare Decide Abort Resolve Close }
