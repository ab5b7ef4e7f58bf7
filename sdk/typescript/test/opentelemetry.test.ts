// The spans and metrics of the OpenTelemetry adapter.

import assert from "node:assert/strict";
import { test } from "node:test";

import { type Attributes, createNoopMeter, type Meter, SpanStatusCode, trace } from "@opentelemetry/api";

import { openTelemetryHooks } from "../src/opentelemetry.js";
import { refused, ScriptedCluster, unavailable } from "./scripted-cluster.js";

test("a failed call becomes one span, one duration, and a count per attempt and breaker", async (t) => {
  const points: [string, number, unknown][] = [];
  const instrument = (name: string) => {
    const record = (value: number, attributes?: Attributes) => points.push([name, value, attributes?.["error.type"]]);
    return { add: record, record };
  };
  const meter = Object.create(createNoopMeter()) as Meter;
  meter.createCounter = instrument;
  meter.createHistogram = instrument;
  const tracer = trace.getTracer("test");
  const span = tracer.startSpan("recorded");
  const setStatus = t.mock.method(span, "setStatus");
  const startSpan = t.mock.method(tracer, "startSpan", () => span);

  const hooks = openTelemetryHooks({ meter, tracer });
  const { client } = new ScriptedCluster([refused, unavailable], { hooks, timeoutMs: 58, breakerThreshold: 1 });
  await assert.rejects(client.get("k"));

  assert.deepEqual(points, [
    ["nodenomad.client.breaker.transitions", 1, undefined],
    ["nodenomad.client.attempts", 1, "transport"],
    ["nodenomad.client.attempts", 1, "unavailable"],
    ["db.client.operation.duration", 0.005, "unavailable"],
  ]);
  const spans = startSpan.mock.calls.map(({ arguments: [name, options] }) => [
    name,
    options?.attributes?.["nodenomad.attempts"],
  ]);
  assert.deepEqual(spans, [["get", 2]]);
  assert.deepEqual(setStatus.mock.calls[0]?.arguments, [{ code: SpanStatusCode.ERROR }]);
});
