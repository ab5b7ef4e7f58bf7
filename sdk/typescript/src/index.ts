// The public API of the package.

export type { Batch, BatchOptions } from "./batch.js";
export { Client, type GetManyOptions, type GetOptions } from "./client.js";
export type { CollectionReadOptions, NomadList, NomadMap, NomadSet, Updated, UpdateOptions } from "./collections.js";
export { type Context, parseContext, readContext } from "./context.js";
export type { Condition, Expiry, KeptExpiry, Operation, OperationResult, Row, SumBounds } from "./data.js";
export * from "./errors.js";
export type { Feed, FeedBatch, FeedOptions, FollowOptions } from "./feed.js";
export type { Edge, EdgeId, Graph, Vertex, VertexDeletion } from "./graph.js";
export type { AttemptEvent, BreakerEvent, CallEvent, Hooks, Method } from "./hooks.js";
export type { Bytes, KeyRange } from "./keys.js";
export type { Lease, LeaseOptions } from "./lease.js";
export type { Lock, LockHolder, TryLockOptions } from "./lock.js";
export type { CallOptions, ClientOptions, Timeouts } from "./options.js";
export type { Channels, Subscription, SubscriptionEvent } from "./pubsub.js";
export type { Json, QueryOptions, QueryWarning } from "./query.js";
export type { RangeOptions, ScanOptions } from "./range.js";
export type { Entry, Transaction } from "./transaction.js";
export type { Change, WatchEvent, WatchOptions } from "./watch.js";
export type {
  Acceptance,
  Accepted,
  Applied,
  ConditionFailed,
  Deleted,
  Incremented,
  IncrOptions,
  OrAccepted,
  PrefixDeletion,
  PutOptions,
  Txn,
  TxnResult,
  WriteOptions,
} from "./writes.js";
