// Keys, values and key ranges. Keys are ordered by their bytes.

import { checkProperties } from "./properties.js";

/** A key or a value. A string is encoded as UTF-8. */
export type Bytes = string | Uint8Array;

/** Selects the keys that have `prefix`, from `start` (inclusive) to `end` (exclusive). `{}` selects all keys. */
export type KeyRange = { start?: Bytes | undefined; end?: Bytes | undefined } & (
  { prefix: Bytes } | { prefix?: never }
);

/** A key range in which an empty `end` means unbounded. */
export interface Bounds {
  start: Buffer;
  end: Buffer;
}

const KEY_MAX_BYTES = 4096;
const EMPTY = Buffer.alloc(0);

/** Copies the bytes, so that the caller cannot change a write that is buffered or being retried. */
export function toBuffer(bytes: Bytes): Buffer {
  if (typeof bytes === "string") return Buffer.from(bytes);
  if (bytes instanceof Uint8Array) return Buffer.from(bytes);
  throw new TypeError("a key or a value must be a string or a Uint8Array");
}

/** Takes one name or several. A string is one name, although it is iterable. */
export function toBuffers(names: Bytes | Iterable<Bytes>): Buffer[] {
  return typeof names === "string" || names instanceof Uint8Array ? [toBuffer(names)] : [...names].map(toBuffer);
}

/** A string that identifies the key in a `Map`. */
export function mapKey(key: Buffer): string {
  return key.toString("latin1");
}

export function toBounds(range: KeyRange): Bounds {
  checkProperties("a range", range, ["prefix", "start", "end"]);
  const { prefix, start, end }: Partial<Record<keyof KeyRange, Bytes>> = range;
  if ("prefix" in range && (prefix ?? start ?? end) === undefined) {
    throw new TypeError("the prefix of a range is undefined; to select all keys, pass {}");
  }
  const [stem, from, to] = [toBuffer(prefix ?? EMPTY), toBuffer(start ?? EMPTY), toBuffer(end ?? EMPTY)];
  const [first = EMPTY] = [prefixEnd(stem), to].filter(({ length }) => length > 0).sort((a, b) => a.compare(b));
  return { start: from.compare(stem) > 0 ? from : stem, end: first };
}

export function boundsOfKey(key: Buffer): Bounds {
  return { start: key, end: Buffer.concat([key, Buffer.of(0)]) };
}

export function contains({ start, end }: Bounds, key: Buffer): boolean {
  return key.compare(start) >= 0 && (end.length === 0 || key.compare(end) < 0);
}

/** Splits a range into the part that a scan has covered once it has reached `key`, and the rest, if there is any. */
export function splitAfter(bounds: Bounds, key: Buffer, reverse: boolean): { covered: Bounds; rest?: Bounds } {
  if (reverse) {
    const covered = { start: key, end: bounds.end };
    return key.compare(bounds.start) > 0 ? { covered, rest: { start: bounds.start, end: key } } : { covered };
  }
  // No key is longer than the maximum, and a bound must not be either.
  const next = key.length < KEY_MAX_BYTES ? Buffer.concat([key, Buffer.of(0)]) : prefixEnd(key);
  if (next.length === 0 || !contains(bounds, next)) return { covered: bounds };
  return { covered: { start: bounds.start, end: next }, rest: { start: next, end: bounds.end } };
}

/** The lowest key above all keys with this prefix. It is empty if there is none. */
function prefixEnd(prefix: Buffer): Buffer {
  const last = prefix.findLastIndex((byte) => byte !== 0xff);
  const end = Buffer.from(prefix.subarray(0, last + 1));
  if (last >= 0) end.writeUInt8(end.readUInt8(last) + 1, last);
  return end;
}
