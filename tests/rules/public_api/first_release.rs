//! The public items of release 0.1.0 that 0.2.0 renamed.
//!
//! Two cannot return without breaking programs written for 0.2.0. The field `model::wire::Migration::course` is now
//! `direction` (its accessors have both names), and the variant `model::migration::Refusal::Unclear` is gone.

use nodenomad::{client, model, net};

members! { client::Trouble: is_foreign }
variants! { client::Trouble: Connect(address source) Open(address source) Nameless(address) Call(node source)
NoAnswer(who waited_ms) Failure(node code message) Refused(node reason) FailedAfterDoubt(node)
Garbled(node what) Senseless(what) OtherCluster(node found) NoRoute NoEndpoint NoMember(node) WindowFull
NotTried Partial(applied operations source) Abandoned Key ValueTooLong(bytes max) NoTimeToLive }
members! { client::error::Trouble: is_foreign }
variants! { client::error::Trouble: Connect(address source) Open(address source) Nameless(address)
Call(node source) NoAnswer(who waited_ms) Failure(node code message) Refused(node reason)
FailedAfterDoubt(node) Garbled(node what) Senseless(what) OtherCluster(node found) NoRoute NoEndpoint
NoMember(node) WindowFull NotTried Partial(applied operations source) Abandoned Key
ValueTooLong(bytes max) NoTimeToLive }
items! { model::leadership: Refusal }
variants! { model::leadership::Refusal: NoShard NoNode NotThere(shard node voters) Learner(shard node voters)
Silent(node silent_ms) Damaged(shard node) }
members! { model::map::ClusterMap: set raise_version version cluster_id shard_of shards_in shard shards node
nodes shares_nodes members job jobs plans is_retired replicas_on settings problems }
items! { model::membership: Refusal }
variants! { model::membership::Refusal: NoNode Left Last Fewer(node left replicas) Holds(node replicas)
Quorum(node shard alive voters) }
items! { model::merge: Seen }
fields! { model::merge::Seen: left right left_job right_job tidy same alive gone damaged now_ms }
items! { model::migration: Wish Refusal }
variants! { model::migration::Refusal: NoShard NoNode Votes(shard node) NoVote(shard from nodes)
Reelected(shard from to) NoMember(node state) Silent(node silent_ms) There(shard node)
NotThere(shard from nodes) NoRoom(shard node needed_bytes free_bytes)
Together(shard node other zone) NoQuorum(shard alive voters) Moving Busy(shard reason) TooMany NotUnderWay
CutOver NotCutOver GoingBack Drains(id node) WindowOver }
fields! { model::migration::Wish: shard from to force keep_p99_us }
items! { model::plan: Refusal }
variants! { model::plan::Refusal: Empty TooLong Twice Changed Another Move(number refusal) NoPlan }
items! { model::split: Seen }
fields! { model::split::Seen: membership applied_index epoch birth alive gone damaged made prepared now_ms }
items! { model::wire: Course }
members! { model::wire::Course: is_valid from_i32 as_str_name from_str_name }
variants! { model::wire::Course: Forward Paused Back Undo Keep }
members! { model::wire::Migration: course set_course }
items! { net: trouble }
items! { net::transport::quic: Room room }
fields! { net::transport::quic::Room: window_bytes streams send_bytes }
items! { net::trouble: Point Bug trouble planted }
members! { net::trouble::Bug: ALL }
variants! { net::trouble::Bug: AckBeforeFsync VoteNotDurable AppliedApart ReadWithoutRound TornTail
EndAtBadRecord PurgePastDurable RetryAppliedTwice FlushOvertakesLog VoteRecycled IdReused DamagedVotes
LocalExpiry CeilingIgnored OwnGarbage StaleSnapshot EpochAtReceipt CopyDiffers SnapshotAnsweredEarly
ReadWhileMerged }
members! { net::trouble::Point: ALL }
variants! { net::trouble::Point: SmallBatch EarlySegment EarlyFlush EarlyForget EarlySweep EarlySleep
LostAnswer SmallPage SmallAppend OwnStream SlowApply SlowConsumer LateFile EarlyPark }
