// Feeds: watches whose position the cluster stores. After a broken stream, a feed continues at that position.

import type * as wire from "./generated/nomad/v1/kv.js";
import type { CallOptions } from "./options.js";
import type { Retrier } from "./retry.js";
import { type Change, fromChange, PROGRESS_INTERVAL_MS, type WatchEvent, type WatchOptions } from "./watch.js";

export interface FeedOptions extends CallOptions {
  /** How long a change waits for the consumer before the feed breaks. The default is a day. */
  keepMs?: number | undefined;
}

export type FollowOptions = Omit<WatchOptions, "after" | "progress">;

/** The definition and the state of a feed. `position`, `lagMs` and `heldBytes` are updated every 10 s. */
export interface Feed {
  name: string;
  prefix: Buffer;
  keepMs: number;
  /** The user who may consume the feed. */
  owner: string;
  /** `ready`, `paused` while the owner lacks the permission, or `broken`. */
  state: string;
  /** Why the feed is paused or broken. */
  error: string | undefined;
  /** All changes up to this timestamp have been consumed. */
  position: bigint;
  /** The age of the position. */
  lagMs: number;
  /** The size of the history that is kept only for this feed. */
  heldBytes: number;
}

/** Whole writes and transactions, in timestamp order. Pass each batch to `advance` before you read the next. */
export interface FeedBatch {
  events: WatchEvent[];
  /** The changes of all events. */
  changes: Change[];
  /** Opaque. */
  cursor: string;
}

export async function* followFeed(
  retrier: Retrier,
  name: string,
  options: FollowOptions,
): AsyncGenerator<FeedBatch, void> {
  const { once = false, previous = false } = options;
  const plan = { request: () => ({ name, previous, once }), quietMs: PROGRESS_INTERVAL_MS, endless: !once };
  for await (const { sets, cursor } of retrier.stream("followFeed", plan, options)) {
    options.signal?.throwIfAborted();
    const events = sets.map(({ ts, changes }) => ({ ts, changes: changes.map((one) => fromChange(one, previous)) }));
    if (events.length > 0) yield { events, changes: events.flatMap(({ changes }) => changes), cursor };
  }
}

export function fromFeed({ keepMs, lagMs, heldBytes, error, ...rest }: wire.Feed): Feed {
  const numbers = { keepMs: Number(keepMs), lagMs: Number(lagMs), heldBytes: Number(heldBytes) };
  return { ...rest, ...numbers, error: error || undefined };
}

/** A missing cursor would commit the transaction without advancing the feed. */
export function cursorOf({ cursor }: FeedBatch): string {
  if (typeof cursor === "string" && cursor !== "") return cursor;
  throw new TypeError("advance needs a batch from follow");
}
