// The public API of the package.

export type { Batch, BatchOptions } from "./batch.js";
export { Client } from "./client.js";
export type {
  Applied,
  ConditionFailed,
  Deleted,
  GetOptions,
  PutOptions,
  Txn,
  TxnResult,
  WriteOptions,
} from "./client.js";
export { type Context, parseContext, readContext } from "./context.js";
export type { Condition, Expiry, Operation, OperationResult, Row } from "./data.js";
export * from "./errors.js";
export type { Edge, EdgeId, Graph, Vertex, VertexDeletion } from "./graph.js";
export type { AttemptEvent, BreakerEvent, CallEvent, Hooks, Method } from "./hooks.js";
export type { Bytes, KeyRange } from "./keys.js";
export type { CallOptions, ClientOptions, Timeouts } from "./options.js";
export type { Json, QueryOptions } from "./query.js";
export type { RangeOptions, ScanOptions } from "./range.js";
export type { Entry, Transaction } from "./transaction.js";
export type { Change, WatchEvent, WatchOptions } from "./watch.js";
