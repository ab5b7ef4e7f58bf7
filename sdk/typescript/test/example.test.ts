// Runs the example as a program, against a node that keeps its few keys in a map.

import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { writeFile } from "node:fs/promises";
import { test } from "node:test";
import { fileURLToPath } from "node:url";
import { promisify } from "node:util";

import { CollectionReadResponse, CollectionUpdateResponse } from "../src/generated/nomad/v1/collections.js";
import { LockResponse } from "../src/generated/nomad/v1/coordination.js";
import * as wire from "../src/generated/nomad/v1/kv.js";
import { SubscribeResponse } from "../src/generated/nomad/v1/pubsub.js";
import { contextPath, type Handlers, mockNode } from "./mock-node.js";

/** With `increment` 0, the node loses increments. */
function handlers(increment: bigint): Handlers {
  const rows = new Map<string, Buffer>();
  const get = (key: Buffer) => rows.get(key.toString());
  const put = (key: Buffer, value: Buffer) => void rows.set(key.toString(), value);
  const remove = (key: Buffer) => void rows.delete(key.toString());
  let members = CollectionReadResponse.create();
  let deliver: (response: SubscribeResponse) => void;
  return {
    update({ request: { elements } }, respond) {
      members = CollectionReadResponse.create({ elements });
      respond(null, CollectionUpdateResponse.create());
    },
    read: (_call, respond) => respond(null, members),
    subscribe(call) {
      deliver = (response) => call.write(response);
      deliver(SubscribeResponse.create({ subscribed: true }));
    },
    publish({ request }, respond) {
      deliver(SubscribeResponse.create({ messages: [request] }));
      respond(null, { receivers: 1n });
    },
    register({ request: { key, value } }, respond) {
      put(key, value);
      respond(null, { registered: true });
    },
    deregister({ request: { key } }, respond) {
      remove(key);
      respond(null, {});
    },
    acquireLock({ request: { name, holder } }, respond) {
      const held = !get(name);
      if (held) put(name, Buffer.from(holder));
      respond(null, LockResponse.create({ held, fenceKey: name, fenceValue: get(name) }));
    },
    renewLock: (_call, respond) => respond(null, LockResponse.create({ held: true })),
    releaseLock({ request: { name, holder } }, respond) {
      if (get(name)?.toString() === holder) remove(name);
      respond(null, {});
    },
    txn({ request: { conditions, then } }, respond) {
      const done = conditions.every(({ key, condition }) => String(get(key)) === String(condition?.value));
      for (const { key, put: write } of done ? then : []) {
        put(key, write?.value ?? Buffer.from(String(BigInt(get(key)?.toString() ?? 0) + increment)));
      }
      respond(null, wire.TxnResponse.create({ done }));
    },
    getMany({ request: { keys } }, respond) {
      respond(null, wire.GetManyResponse.create({ results: keys.map((key) => ({ row: { key, value: get(key) } })) }));
    },
    count({ request: { range } }, respond) {
      respond(null, { count: BigInt([...rows.keys()].filter((key) => key.startsWith(String(range?.start))).length) });
    },
    deletePrefix: (_call, respond) => respond(null, wire.DeletePrefixResponse.create()),
  };
}

test("the example exits with 0 only if its result is right", async (t) => {
  const run = async (increment: bigint) => {
    const { address } = await mockNode(t, handlers(increment));
    const path = await contextPath(t);
    await writeFile(path, `gateways = ["${address}"]\ntoken = "secret"`);
    const program = fileURLToPath(new URL("../examples/job-queue.js", import.meta.url));
    return promisify(execFile)(process.execPath, [program], { env: { NODENOMAD_CONTEXT: path } });
  };
  const { stdout, stderr } = await run(1n);
  assert.match(stdout, /^(completed \w+\n){6}all 6 jobs were completed once\n$/);
  assert.equal(stderr, "");
  await assert.rejects(run(0n), { code: 1, stderr: /AssertionError/ });
});
