// Sequence numbers and the window of awaited writes.

import assert from "node:assert/strict";
import { test } from "node:test";

import { WINDOW, WriteWindow } from "../src/write-window.js";

test("the lowest awaited number advances only past released writes", () => {
  const window = new WriteWindow();
  const [first, second, third] = [window.begin(7n), window.begin(7n), window.begin(7n)];
  assert.deepEqual(third.id, { client: first.id.client, sequence: 3n, lowestAwaited: 1n, firstSeen: 7n });
  second.release();
  assert.equal(window.begin(7n).id.lowestAwaited, 1n);
  first.release();
  assert.equal(window.begin(7n).id.lowestAwaited, 3n);
});

test("writes that finish keep one client number", () => {
  const window = new WriteWindow();
  const clients = new Set<bigint>();
  for (let sequence = 1n; sequence < 3n * WINDOW; sequence++) {
    const ticket = window.begin(0n);
    assert.equal(ticket.id.lowestAwaited, sequence);
    clients.add(ticket.id.client);
    ticket.release();
  }
  assert.equal(clients.size, 1);
});

test("a stuck write moves later writes to a new client number exactly when the window is full", () => {
  const window = new WriteWindow();
  const stuck = window.begin(0n);
  for (let ahead = 1n; ahead < WINDOW; ahead++) {
    const ticket = window.begin(0n);
    assert.deepEqual(ticket.id, { ...stuck.id, sequence: 1n + ahead });
    ticket.release();
  }
  const moved = window.begin(0n);
  assert.notEqual(moved.id.client, stuck.id.client);
  assert.equal(moved.id.sequence, 1n);
  stuck.release();
  assert.deepEqual(window.begin(0n).id, { ...moved.id, sequence: 2n });
});
