// The range iterator. After a broken stream, it requests the remaining keys at the same timestamp.

import { fromRow, type Row, toKeyRange, toTimestamp } from "./data.js";
import type { Affinity } from "./deadline.js";
import { type Bounds, splitAfter } from "./keys.js";
import type { CallOptions } from "./options.js";
import type { Retrier } from "./retry.js";

export interface ScanOptions {
  /** The maximum number of rows. The default is all rows. */
  limit?: number | undefined;
  /** Returns the rows in descending key order. */
  reverse?: boolean | undefined;
}

export interface RangeOptions extends ScanOptions, CallOptions {
  /** Returns empty values. */
  keysOnly?: boolean | undefined;
  /** Reads the state at this timestamp. The default is a fresh snapshot. */
  at?: bigint | undefined;
  /** Called with each memory prefix whose keys the iteration omits, because the range also has keys on disk. */
  onSkipped?: ((prefix: Buffer) => void) | undefined;
}

export function toLimit({ limit = Infinity }: ScanOptions): number {
  if (limit === Infinity || (Number.isSafeInteger(limit) && limit >= 0)) return limit;
  throw new RangeError(`limit must be an integer of at least 0, but is ${limit}`);
}

export async function* scan(
  retrier: Retrier,
  bounds: Bounds,
  options: RangeOptions,
  affinity?: Affinity,
): AsyncGenerator<Row, void> {
  const { reverse = false, keysOnly = false } = options;
  let at = toTimestamp("at", options.at);
  let remaining = toLimit(options);
  let rest: Bounds | undefined = bounds;
  const request = () => {
    if (rest === undefined || remaining === 0) return undefined;
    return { range: toKeyRange(rest), limit: remaining === Infinity ? 0n : BigInt(remaining), reverse, keysOnly, at };
  };
  let isFirst = true;
  for await (const page of retrier.stream("range", { request, quietMs: 0, endless: false, affinity }, options)) {
    if (isFirst) for (const prefix of page.skippedPrefixes) options.onSkipped?.(prefix);
    isFirst = false;
    at = page.at;
    remaining -= page.rows.length;
    const last = page.rows.at(-1);
    if (last) rest = splitAfter(bounds, Buffer.from(last.key), reverse).rest;
    for (const row of page.rows) {
      options.signal?.throwIfAborted();
      yield fromRow(row);
    }
  }
}
