// The resumable watch. After a broken stream, it requests the changes after the last timestamp that it received.

import { toKeyRange, toTimestamp } from "./data.js";
import { NomadError, UnsupportedError } from "./errors.js";
import * as wire from "./generated/nomad/v1/kv.js";
import type { Bounds } from "./keys.js";
import type { CallOptions } from "./options.js";
import type { Retrier } from "./retry.js";

export interface WatchOptions extends CallOptions {
  /** Delivers the changes after this timestamp. The default is the time at which the iteration connects. */
  after?: bigint | undefined;
  /** Ends the iteration once it has delivered all changes that were acknowledged before it connected. */
  once?: boolean | undefined;
  /** Also delivers events without changes, so that a stored position stays recent while the keys do not change. */
  progress?: boolean | undefined;
  /** Adds to each change the value that it replaced, as `previous`, unless the key held no plain value. */
  previous?: boolean | undefined;
}

/** A change of one key. `collection` means that the key holds a collection, such as a set, which has changed. */
export type Change =
  | { kind: "put"; key: Buffer; value: Buffer; expiresAtMs: bigint | undefined; previous?: Buffer }
  | { kind: "deleted" | "expired" | "collection"; key: Buffer; previous?: Buffer };

/** The changes of one write or transaction. */
export interface WatchEvent {
  /** All changes up to this timestamp have been delivered. Pass it as `after` to continue in another watch. */
  ts: bigint;
  changes: Change[];
}

/** The longest interval between a node's progress reports. */
export const PROGRESS_INTERVAL_MS = 15_000;

export async function* follow(
  retrier: Retrier,
  bounds: Bounds,
  options: WatchOptions,
): AsyncGenerator<WatchEvent, void> {
  const { once = false, previous = false } = options;
  let after = toTimestamp("after", options.after);
  const request = () => ({ range: toKeyRange(bounds), after, once, previous });
  const plan = { request, quietMs: PROGRESS_INTERVAL_MS, endless: !once };
  for await (const { ts, changes } of retrier.stream("changes", plan, options)) {
    options.signal?.throwIfAborted();
    if (ts > after) after = ts;
    const event = { ts: after, changes: changes.map((one) => fromChange(one, previous)) };
    if (changes.length > 0 || options.progress) yield event;
  }
}

export function fromChange(change: wire.Change, withPrevious: boolean): Change {
  if (withPrevious && !change.previous) {
    throw new UnsupportedError("previous values need nodes of release 0.6.0 or later", { hint: "upgrade the nodes" });
  }
  const previous = change.previous?.value;
  return previous ? { ...fromKind(change), previous } : fromKind(change);
}

function fromKind({ kind, key, value, expiresAtMs }: wire.Change): Change {
  switch (kind) {
    case wire.ChangeKind.CHANGE_KIND_PUT:
      return { kind: "put", key, value, expiresAtMs: expiresAtMs || undefined };
    case wire.ChangeKind.CHANGE_KIND_DELETED:
      return { kind: "deleted", key };
    case wire.ChangeKind.CHANGE_KIND_EXPIRED:
      return { kind: "expired", key };
    case wire.ChangeKind.CHANGE_KIND_COLLECTION:
      return { kind: "collection", key };
    default:
      throw new NomadError(`the node reported a change of the unknown kind ${kind}`, { hint: "upgrade the SDK" });
  }
}
