//! The types of `client` that applications construct and match on. A new field or variant in one of them would break
//! struct literals and exhaustive matches, so it fails to compile here. Add a method or a new type instead.

use nodenomad::client;

macro_rules! all_fields {
    ($type:ident : $($name:ident)+) => {
        const _: fn(&client::$type) = |client::$type { $($name: _),+ }| {};
    };
}

macro_rules! all_variants {
    ($type:ident : $($name:ident)+) => {
        const _: fn(&client::$type) -> bool = |value| match value {
            $(client::$type::$name { .. })|+ => true,
        };
    };
}

all_fields! { BatchSummary: operations overtaken applied writes stamp }
all_fields! { Branched: held stamp results }
all_fields! { Branches: conditions then otherwise }
all_fields! { Change: key stamp kind }
all_fields! { ChangeSet: stamp changes }
all_fields! { Options: transport endpoints exec chance timeout name }
all_fields! { PutOptions: ttl condition }
all_fields! { RangeQuery: range limit reverse options }
all_fields! { ReadOptions: consistency at }
all_fields! { Row: key value stamp expires_at_ms }
all_fields! { Value: value stamp expires_at_ms }
all_variants! { BatchOperation: Put Delete }
all_variants! { BranchOperation: Get Put Delete Incr }
all_variants! { BranchResult: Found Written Deleted Number }
all_variants! { Cas: Done Failed }
all_variants! { Cause: Connect Open Nameless Call NoAnswer Failure Refused FailedAfterDoubt Garbled Senseless
OtherCluster NoRoute NoEndpoint NoMember WindowFull NotTried Partial Abandoned Key ValueTooLong NotWatched
NoTimeToLive Changed Held Aborted Undecided TransactionKeys TransactionBytes TransactionEnded NothingToCommit
NoDraft NotANumber SumTooLarge }
all_variants! { ChangeKind: Put Collection Deleted Expired }
all_variants! { Consistency: Linearizable Session Stale }
all_variants! { ContextError: Malformed Identity Nameless Bind Connect }
all_variants! { Error: Unreachable TimedOut Unknown Conflict Forbidden Invalid Full NotFound TooOld Damaged
Internal }
all_variants! { ErrorOutcome: Failed Unknown }
all_variants! { Expected: Absent Present Value Stamp }
all_variants! { TransactionOutcome: Committed Aborted Undecided Forgotten }
