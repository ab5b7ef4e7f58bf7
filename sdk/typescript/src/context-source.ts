// The current context of a client, which follows its file.
//
// Calls trigger the reads, so an idle client has no timer. A missing, invalid or half-written file changes nothing.

import { type Context, readContext, usesTls } from "./context.js";
import type { Clock } from "./deadline.js";

const POLL_INTERVAL_MS = 1000;

export class ContextSource {
  /** Called when `current` has changed. */
  onChange: (previous: Context) => void = () => undefined;
  readonly #clock: Clock;
  readonly #path: string | URL | undefined;
  #current: Context;
  #reading: Promise<void> | undefined;
  #readAt: number;

  /** Without a path, the context never changes. */
  constructor(context: Context, clock: Clock, path?: string | URL) {
    this.#current = context;
    this.#clock = clock;
    this.#path = path;
    this.#readAt = clock.now();
  }

  /** It is another object only if its contents have changed. */
  get current(): Context {
    return this.#current;
  }

  /** Reads the file in the background, unless it was read recently. */
  poll(): void {
    if (this.#clock.now() - this.#readAt >= POLL_INTERVAL_MS) void this.reload();
  }

  /** Reads the file now. It never throws. */
  async reload(): Promise<void> {
    if (this.#path === undefined) return;
    this.#reading ??= this.#read(this.#path).finally(() => (this.#reading = undefined));
    await this.#reading;
  }

  async #read(path: string | URL): Promise<void> {
    this.#readAt = this.#clock.now();
    const next = await readContext(path).catch(() => undefined);
    const previous = this.#current;
    if (next === undefined || JSON.stringify(next) === JSON.stringify(previous)) return;
    // The first lines of a file can be a valid context, which then lacks the CA or the token.
    if ((usesTls(previous) && !usesTls(next)) || (previous.token !== undefined && next.token === undefined)) return;
    this.#current = next;
    this.onChange(previous);
  }
}
