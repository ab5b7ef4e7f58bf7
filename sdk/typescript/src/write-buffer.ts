// The writes of a transaction before its commit. Each key has one operation, which combines all writes of that key.

import { toAddition } from "./data.js";
import { BoundExceededError, NomadError } from "./errors.js";
import type * as wire from "./generated/nomad/v1/kv.js";
import { mapKey } from "./keys.js";

const INT64_MAX = 2n ** 63n - 1n;
const INT64_MIN = -(2n ** 63n);

export class WriteBuffer {
  readonly #writes = new Map<string, wire.Operation>();

  get size(): number {
    return this.#writes.size;
  }

  get(key: Buffer): wire.Operation | undefined {
    return this.#writes.get(mapKey(key));
  }

  /** The additions come first, because the first key of a transaction takes no lock. */
  operations(): wire.Operation[] {
    const all = [...this.#writes.values()];
    return [...all.filter(additionIn), ...all.filter((write) => !additionIn(write))];
  }

  write(next: wire.Operation): void {
    const earlier = this.get(next.key);
    this.#writes.set(mapKey(next.key), earlier ? combine(earlier, next) : next);
  }
}

export function additionIn(write: wire.Operation): wire.AddOperation | undefined {
  return write.add ?? write.incr;
}

/** Applies a write, if there is one, to the key's value in the snapshot. */
export function applyWrite(write: wire.Operation | undefined, stored: Buffer | undefined): Buffer | undefined {
  if (!write) return stored;
  const added = additionIn(write);
  if (added) return sum(write.key, stored, added);
  const put = write.put ?? write.putKeepingTtl;
  return put && Buffer.from(put.value);
}

function combine(earlier: wire.Operation, next: wire.Operation): wire.Operation {
  const { key } = next;
  const [before, added] = [additionIn(earlier), additionIn(next)];
  if (before) {
    if (!added) return next;
    // The earlier bounds move by the next amount.
    const moved = (bound?: bigint) =>
      bound === undefined ? bound : higher(lower(bound + added.by, INT64_MAX), INT64_MIN);
    const [min, max] = [higher(moved(before.min), added.min), lower(moved(before.max), added.max)];
    return toAddition(key, { by: checked(key, before.by + added.by), ttlMs: 0n, min, max });
  }
  const value = added ? sum(key, applyWrite(earlier, undefined), added) : next.putKeepingTtl?.value;
  if (!value) return next;
  if (earlier.putKeepingTtl) return { key, putKeepingTtl: { ...earlier.putKeepingTtl, value } };
  return { key, put: { value, ttlMs: (earlier.put ?? next.putKeepingTtl)?.ttlMs ?? 0n } };
}

function lower(a: bigint | undefined, b: bigint | undefined): bigint | undefined {
  return a === undefined || (b !== undefined && b < a) ? b : a;
}

function higher(a: bigint | undefined, b: bigint | undefined): bigint | undefined {
  return a === undefined || (b !== undefined && b > a) ? b : a;
}

function sum(key: Buffer, value: Buffer | undefined, { by, min, max }: wire.AddOperation): Buffer {
  const text = value?.toString("latin1") ?? "0";
  if (!/^[+-]?[0-9]{1,64}$/.test(text))
    throw new NomadError("the value is not a number", { code: "not_a_number", key });
  const total = checked(key, BigInt(text) + by);
  if (total >= (min ?? total) && total <= (max ?? total)) return Buffer.from(String(total));
  const code = "bound_exceeded";
  throw new BoundExceededError("the sum would be outside its bounds", { code, reason: code, key });
}

function checked(key: Buffer, number: bigint): bigint {
  if (BigInt.asIntN(64, number) === number) return number;
  throw new NomadError("the sum does not fit in 64 bits", { code: "overflow", key });
}
