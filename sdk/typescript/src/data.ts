// Rows, conditions and operations, and their conversion to and from the generated messages.

import * as wire from "./generated/nomad/v1/kv.js";
import { type Bounds, type Bytes, toBuffer } from "./keys.js";
import { positive } from "./options.js";
import { checkProperties } from "./properties.js";

/** A key with its value. */
export interface Row {
  key: Buffer;
  value: Buffer;
  /** The timestamp of the write that stored the value. */
  ts: bigint;
  /** When the key expires, in milliseconds since 1970. It is `undefined` if the key does not expire. */
  expiresAtMs: bigint | undefined;
  /** Present if the key holds a set, a map or another collection. `value` is then empty, and has no meaning. */
  collection?: true;
}

/** A test of a key: whether it exists, has exactly this value, or was last written at this timestamp. */
export type Condition = { exists: boolean } | { value: Bytes } | { ts: bigint };

export interface Expiry {
  /** The time to live. Without it, the key has the TTL of its class, or does not expire. */
  ttlMs?: number | undefined;
}

export interface KeptExpiry extends Expiry {
  /** An existing value passes on its expiry time, and `ttlMs` applies only to a new key. */
  keepTtl?: boolean | undefined;
}

/** If a sum would be below `min` or above `max`, nothing is written, and the call throws a `BoundExceededError`. */
export interface SumBounds {
  min?: bigint | number | undefined;
  max?: bigint | number | undefined;
}

/** An operation of a conditional transaction. */
export type Operation =
  | { op: "get"; key: Bytes }
  | ({ op: "put"; key: Bytes; value: Bytes } & KeptExpiry)
  | { op: "delete"; key: Bytes }
  | ({ op: "incr"; key: Bytes; by: bigint | number } & Expiry & SumBounds);

export type OperationResult =
  | { op: "get"; row: Row | undefined }
  | { op: "put" }
  | { op: "delete"; existed: boolean }
  | { op: "incr"; value: bigint };

export function fromRow(row: wire.Row): Row {
  const converted = { key: row.key, value: row.value, ts: row.ts, expiresAtMs: row.expiresAtMs || undefined };
  return row.collection ? { ...converted, collection: true } : converted;
}

/** Accepts a `number` only if it is exact. */
export function toInteger(name: string, value: bigint | number): bigint {
  if (typeof value !== "bigint" && typeof value !== "number") throw new TypeError(`${name} must be an integer`);
  if (typeof value === "bigint" ? BigInt.asIntN(64, value) === value : Number.isSafeInteger(value))
    return BigInt(value);
  throw new RangeError(`${name} must be a safe integer or a bigint of at most 64 bits, but is ${String(value)}`);
}

/** An absent timestamp is 0 on the wire. A `number` is refused, because it would have rounded the timestamp. */
export function toTimestamp(name: string, value: bigint | undefined): bigint {
  const ts = value ?? 0n;
  if (typeof ts !== "bigint") throw new TypeError(`${name} must be a bigint`);
  if (BigInt.asUintN(64, ts) !== ts) throw new RangeError(`${name} is not a timestamp`);
  return ts;
}

export function toCondition(condition: Condition): wire.Condition {
  const tests: { exists?: boolean; value?: Bytes; ts?: bigint } = condition;
  checkProperties("a condition", tests, ["exists", "value", "ts"]);
  const { exists, value, ts } = tests;
  // A condition without a test, such as `{ ts: row?.ts }` for a missing row, must not become an unconditional write.
  if ([exists, value, ts].filter((test) => test !== undefined).length !== 1) {
    throw new TypeError("a condition must have exactly one of exists, value and ts");
  }
  return { exists, value: value === undefined ? undefined : toBuffer(value), ts: ts && toTimestamp("ts", ts) };
}

/** Rejects 0, which on the wire means that the key never expires. */
export function toTtl({ ttlMs }: Expiry): bigint {
  return ttlMs === undefined ? 0n : BigInt(Math.ceil(positive("ttlMs", ttlMs)));
}

export function toKeyRange(bounds: Bounds): wire.KeyRange {
  return wire.KeyRange.create(bounds);
}

export function toOperation(operation: Operation): wire.Operation {
  const key = toBuffer(operation.key);
  switch (operation.op) {
    case "get":
      checkProperties("a get operation", operation, ["op", "key"]);
      return { key, get: {} };
    case "put": {
      checkProperties("a put operation", operation, ["op", "key", "value", "ttlMs", "keepTtl"]);
      const put = { value: toBuffer(operation.value), ttlMs: toTtl(operation) };
      return operation.keepTtl ? { key, putKeepingTtl: put } : { key, put };
    }
    case "delete":
      checkProperties("a delete operation", operation, ["op", "key"]);
      return { key, delete: {} };
    case "incr": {
      checkProperties("an incr operation", operation, ["op", "key", "by", "ttlMs", "min", "max"]);
      const bound = (name: keyof SumBounds) =>
        operation[name] === undefined ? undefined : toInteger(name, operation[name]);
      const by = toInteger("by", operation.by);
      return toAddition(key, { by, ttlMs: toTtl(operation), min: bound("min"), max: bound("max") });
    }
    default:
      throw new TypeError("an operation must be get, put, delete or incr");
  }
}

/** Uses the kind that every release knows, unless the addition has a bound. */
export function toAddition(key: Buffer, add: wire.AddOperation): wire.Operation {
  return (add.min ?? add.max) === undefined ? { key, incr: { by: add.by, ttlMs: add.ttlMs } } : { key, add };
}

export function fromResult(operation: wire.Operation | undefined, result: wire.OperationResult): OperationResult {
  if (operation?.get) return { op: "get", row: result.row && fromRow(result.row) };
  if (operation?.delete) return { op: "delete", existed: result.existed };
  return (operation?.incr ?? operation?.add) ? { op: "incr", value: result.value } : { op: "put" };
}
