// The resumable watch. After a broken stream, it requests the changes after the last timestamp that it received.

import { toKeyRange, toTimestamp } from "./data.js";
import { NomadError } from "./errors.js";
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
}

/** A change of one key. `collection` means that the key holds a collection, such as a set, which has changed. */
export type Change =
  | { kind: "put"; key: Buffer; value: Buffer; expiresAtMs: bigint | undefined }
  | { kind: "deleted" | "expired" | "collection"; key: Buffer };

/** The changes of one write or transaction. */
export interface WatchEvent {
  /** All changes up to this timestamp have been delivered. Pass it as `after` to continue in another watch. */
  ts: bigint;
  changes: Change[];
}

/** The longest interval between a node's progress reports. */
const PROGRESS_INTERVAL_MS = 15_000;

export async function* follow(
  retrier: Retrier,
  bounds: Bounds,
  options: WatchOptions,
): AsyncGenerator<WatchEvent, void> {
  const once = options.once ?? false;
  let after = toTimestamp("after", options.after);
  const request = () => ({ range: toKeyRange(bounds), after, once, previous: false });
  const plan = { request, quietMs: PROGRESS_INTERVAL_MS, endless: !once };
  for await (const { ts, changes } of retrier.stream("changes", plan, options)) {
    options.signal?.throwIfAborted();
    if (ts > after) after = ts;
    if (changes.length > 0 || options.progress) yield { ts: after, changes: changes.map(fromChange) };
  }
}

function fromChange({ kind, key, value, expiresAtMs }: wire.Change): Change {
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
