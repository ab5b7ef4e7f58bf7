// Write IDs, by which the cluster applies a retried write at most once. See `WriteId` in kv.proto.
//
// A sequence number must stay less than `WINDOW` ahead of the lowest one that is still awaited. When one slow write
// prevents that, new writes continue under a new client number, so a stuck shard never blocks writes to other shards.

import { randomBytes } from "node:crypto";

import type { WriteId } from "./generated/nomad/v1/kv.js";

export const WINDOW = 4096n;

/** The ID of a write whose outcome is awaited. */
export interface Ticket {
  readonly id: Omit<WriteId, "retry">;
  /** Allows the cluster to discard the outcome. The ID must not be sent again. */
  release(): void;
}

interface Sequence {
  readonly client: bigint;
  readonly awaited: Set<bigint>;
  lowest: bigint;
  next: bigint;
}

export class WriteWindow {
  #sequence = newSequence();

  begin(firstSeen: bigint): Ticket {
    if (this.#sequence.next - this.#sequence.lowest >= WINDOW) this.#sequence = newSequence();
    const state = this.#sequence;
    const sequence = state.next++;
    state.awaited.add(sequence);
    return {
      id: { client: state.client, sequence, lowestAwaited: state.lowest, firstSeen },
      release() {
        state.awaited.delete(sequence);
        while (state.lowest < state.next && !state.awaited.has(state.lowest)) state.lowest++;
      },
    };
  }
}

function newSequence(): Sequence {
  const client = randomBytes(8).readBigUInt64LE();
  return client === 0n ? newSequence() : { client, awaited: new Set(), lowest: 1n, next: 1n };
}
