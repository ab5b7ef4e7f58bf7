// The options and results of writes and conditional transactions.

import type { Condition, Expiry, Operation, OperationResult, Row, SumBounds } from "./data.js";
import type { Bytes } from "./keys.js";
import type { CallOptions } from "./options.js";

export interface WriteOptions extends CallOptions {
  /** Applies the write only if the condition holds. */
  if?: Condition | undefined;
}

export interface PutOptions extends WriteOptions, Expiry {}

/** `ttlMs` applies only if the increment creates the key. */
export interface IncrOptions extends CallOptions, Expiry, SumBounds {}

export interface Acceptance {
  /**
   * Allows the result {@link Accepted}. Without this option, an accepted write throws an `UnknownOutcomeError` with the
   * reason `accepted`.
   */
  allowAccepted: boolean;
}

/**
 * A write to a prefix with `writes=available` is durable, but not committed yet, so its result is not known. Do not
 * repeat the write.
 */
export interface Accepted {
  done: true;
  /** The number of nodes that store the write. */
  acceptedCopies: number;
}

/** A result, or else {@link Accepted}. Each has the properties of the other as `undefined`, for destructuring. */
export type OrAccepted<T> =
  (T & { acceptedCopies?: undefined }) | (Accepted & { [P in Exclude<keyof T, "done">]?: undefined });

/** A write was applied at `ts`. */
export interface Applied {
  done: true;
  ts: bigint;
}

export interface Deleted extends Applied {
  existed: boolean;
}

export interface Incremented {
  /** The sum. */
  value: bigint;
  ts: bigint;
}

/** The condition of a write did not hold. */
export interface ConditionFailed {
  done: false;
  /** The key's row, without its expiry time, or `undefined` if the key does not exist. */
  current: Row | undefined;
}

export interface PrefixDeletion {
  deleted: number;
  /** The ID for `nomad job undo`, if a job has deleted the keys. */
  job: bigint | undefined;
  /** The prefixes of the graphs and views whose rows were left as they are. */
  skippedPrefixes: Buffer[];
}

/** A conditional transaction. A key can appear only once in each list. */
export interface Txn {
  if?: readonly (Condition & { key: Bytes })[] | undefined;
  /** Executed if all conditions hold. */
  then?: readonly Operation[] | undefined;
  /** Executed otherwise. */
  else?: readonly Operation[] | undefined;
}

export interface TxnResult {
  /** Whether the conditions held. */
  done: boolean;
  ts: bigint;
  /** One result per executed operation, or `undefined` if the response was lost and a retry could not obtain them. */
  results: OperationResult[] | undefined;
}

export function orAccepted<T extends object>({ acceptedCopies }: { acceptedCopies: number }, result: T): OrAccepted<T> {
  return acceptedCopies > 0 ? { done: true, acceptedCopies } : result;
}
