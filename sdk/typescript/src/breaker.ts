// The circuit breaker of one gateway.
//
// Consecutive transport failures open it. Any answer from the node closes it, even an error, because a shard without a
// quorum says nothing about the gateway. While it is open, the gateway is due for a probe after each cooldown.

export class Breaker {
  readonly #threshold: number;
  readonly #cooldownMs: number;
  readonly #onChange: (open: boolean) => void;
  #failures = 0;
  #failedAt = 0;

  constructor(threshold: number, cooldownMs: number, onChange: (open: boolean) => void) {
    this.#threshold = threshold;
    this.#cooldownMs = cooldownMs;
    this.#onChange = onChange;
  }

  get open(): boolean {
    return this.#failures >= this.#threshold;
  }

  get failing(): boolean {
    return this.#failures > 0;
  }

  needsProbe(now: number): boolean {
    return this.open && now - this.#failedAt >= this.#cooldownMs;
  }

  recordAnswer(): void {
    const wasOpen = this.open;
    this.#failures = 0;
    if (wasOpen) this.#onChange(false);
  }

  recordFailure(now: number): void {
    const wasOpen = this.open;
    this.#failures += 1;
    this.#failedAt = now;
    if (this.open && !wasOpen) this.#onChange(true);
  }
}
