// A cache of leader hints, which lets a call go to a node that need not forward it.
//
// A hint only chooses among the discovered gateways, and only for a first attempt. Every node serves all keys, so a
// wrong hint costs one hop, and the response corrects it.

import { Consistency, type Gateway, type LeaderHint } from "./generated/nomad/v1/kv.js";
import type { Method, Request } from "./rpc.js";

export const HINTS_MAX = 4096;

/** The key whose leader executes a request, if there is one. */
export function routingKey(method: Method, request: unknown): Buffer | undefined {
  switch (method) {
    case "get": {
      const { key, consistency } = request as Request<"get">;
      return consistency === Consistency.CONSISTENCY_STALE ? undefined : key;
    }
    case "read": {
      const { key, local } = request as Request<"read">;
      return local ? undefined : key;
    }
    case "snapshot":
      return (request as Request<"snapshot">).reading[0]?.start;
    case "txn":
      return (request as Request<"txn">).then[0]?.key;
    case "getMany":
      return (request as Request<"getMany">).keys[0];
    case "put":
    case "delete":
    case "incr":
    case "expire":
    case "update":
      return (request as Request<typeof method>).key;
    default:
      return undefined;
  }
}

export class Leaders {
  /** Sorted, and without overlaps. */
  readonly #hints: LeaderHint[] = [];
  /** The gateways of the discovered nodes, by name. */
  #addresses = new Map<string, string>();

  setNodes(gateways: readonly Pick<Gateway, "node" | "address">[]): void {
    this.#addresses = new Map(gateways.map(({ node, address }) => [node, address]));
  }

  /** The gateway of the key's leader. */
  address(key: Buffer): string | undefined {
    const hint = this.#hints[this.#firstEndingAfter(key)];
    return hint && hint.start.compare(key) <= 0 ? this.#addresses.get(hint.node) : undefined;
  }

  /** Replaces the hints that overlap the new one. A full cache drops a random hint. */
  readonly learn = (hint: LeaderHint): void => {
    if (!endsAfter(hint, hint.start)) return;
    const first = this.#firstEndingAfter(hint.start);
    let end = first;
    for (let next = this.#hints[end]; next && endsAfter(hint, next.start); next = this.#hints[end]) end += 1;
    this.#hints.splice(first, end - first, hint);
    if (this.#hints.length > HINTS_MAX) this.#hints.splice(Math.floor(Math.random() * this.#hints.length), 1);
  };

  forget(key: Buffer): void {
    if (this.address(key) !== undefined) this.#hints.splice(this.#firstEndingAfter(key), 1);
  }

  #firstEndingAfter(key: Buffer): number {
    let low = 0;
    let high = this.#hints.length;
    while (low < high) {
      const middle = (low + high) >>> 1;
      const hint = this.#hints[middle];
      if (hint && endsAfter(hint, key)) high = middle;
      else low = middle + 1;
    }
    return low;
  }
}

function endsAfter(hint: LeaderHint, key: Buffer): boolean {
  return hint.end.length === 0 || hint.end.compare(key) > 0;
}
