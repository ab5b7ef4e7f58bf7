// Hooks that report to OpenTelemetry. Only this entry point needs the package `@opentelemetry/api`.

import { type Attributes, type Meter, metrics, SpanKind, SpanStatusCode, trace, type Tracer } from "@opentelemetry/api";

import { NomadError } from "./errors.js";
import type { Hooks } from "./hooks.js";
import { checkProperties } from "./properties.js";

export interface OpenTelemetryOptions {
  /** The default comes from the global tracer provider. */
  tracer?: Tracer;
  /** The default comes from the global meter provider, which must already be registered. */
  meter?: Meter;
}

/** Returns hooks that record a span per call, and metrics of calls, attempts and breakers. They record no keys. */
export function openTelemetryHooks(options: OpenTelemetryOptions = {}): Hooks {
  checkProperties("the options of openTelemetryHooks", options, ["tracer", "meter"]);
  const { tracer = trace.getTracer("nodenomad"), meter = metrics.getMeter("nodenomad") } = options;
  const durations = meter.createHistogram("db.client.operation.duration", {
    description: "Duration of calls, including retries",
    unit: "s",
    advice: { explicitBucketBoundaries: [0.001, 0.005, 0.01, 0.05, 0.1, 0.5, 1, 5, 10] },
  });
  const attempts = meter.createCounter("nodenomad.client.attempts", { description: "Requests to gateways" });
  const transitions = meter.createCounter("nodenomad.client.breaker.transitions", {
    description: "Times that a gateway's circuit breaker opened or closed",
  });
  return {
    onCall(event) {
      const attributes: Attributes = { "db.system.name": "nodenomad", "db.operation.name": event.method };
      if (!event.ok) attributes["error.type"] = errorType(event.error);
      durations.record(event.durationMs / 1000, attributes);
      // The hook runs in the caller's asynchronous context, so the caller's active span becomes the parent.
      const endTime = Date.now();
      const span = tracer.startSpan(event.method, {
        kind: SpanKind.CLIENT,
        startTime: new Date(endTime - event.durationMs),
        attributes: { ...attributes, "nodenomad.attempts": event.attempts },
      });
      if (!event.ok) span.setStatus({ code: SpanStatusCode.ERROR });
      span.end(new Date(endTime));
    },
    onAttempt({ method, gateway, code }) {
      const attributes: Attributes = { "db.operation.name": method, "nodenomad.gateway": gateway };
      if (code !== undefined) attributes["error.type"] = code;
      attempts.add(1, attributes);
    },
    onBreaker({ gateway, open }) {
      transitions.add(1, { "nodenomad.gateway": gateway, "nodenomad.breaker.state": open ? "open" : "closed" });
    },
  };
}

function errorType(error: unknown): string {
  if (error instanceof NomadError && error.code !== undefined) return error.code;
  return error instanceof Error ? error.name : "_OTHER";
}
