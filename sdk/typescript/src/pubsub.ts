// Subscriptions. Messages are not stored, so a broken stream cannot be resumed: it is opened again, and reports a gap.

import { type Bytes, toBuffers } from "./keys.js";
import { type CallOptions, checkOptions } from "./options.js";
import { checkProperties } from "./properties.js";
import type { Retrier } from "./retry.js";
import type { Request } from "./rpc.js";

/** What a subscription receives. Each property is one name, or several. */
export interface Channels {
  channels?: Bytes | Iterable<Bytes> | undefined;
  /** Glob patterns as in Redis, such as `news.*`. */
  patterns?: Bytes | Iterable<Bytes> | undefined;
}

/**
 * A message arrives once for its channel, and once for each matching `pattern`. A gap means that messages may have been
 * lost. The subscription is then active again, so the application can read the current state without missing a change.
 */
export type SubscriptionEvent =
  { kind: "message"; channel: Buffer; message: Buffer; pattern: Buffer | undefined } | { kind: "gap" };

export type Subscription = AsyncGenerator<SubscriptionEvent, void>;

/** Two of a node's keepalive intervals. */
const QUIET_MS = 10_000;

export async function subscribe(retrier: Retrier, names: Channels, options: CallOptions): Promise<Subscription> {
  checkProperties("the names of a subscription", names, ["channels", "patterns"]);
  checkOptions("subscribe", options);
  const request = { channels: toBuffers(names.channels ?? []), patterns: toBuffers(names.patterns ?? []) };
  const events = receive(retrier, request, options);
  // Each stream starts with a gap. The first one only confirms that the subscription is active.
  await events.next();
  return events;
}

async function* receive(retrier: Retrier, request: Request<"subscribe">, options: CallOptions): Subscription {
  const plan = { request: () => request, quietMs: QUIET_MS, endless: true };
  for await (const { subscribed, messages } of retrier.stream("subscribe", plan, options)) {
    if (subscribed) yield { kind: "gap" };
    for (const { channel, message, pattern } of messages) {
      options.signal?.throwIfAborted();
      yield { kind: "message", channel, message, pattern: pattern.length > 0 ? pattern : undefined };
    }
  }
}
