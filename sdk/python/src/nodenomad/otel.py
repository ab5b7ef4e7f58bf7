"""Hooks that report to OpenTelemetry. Install the extra `nodenomad[otel]` to use them."""

import time

from opentelemetry import metrics, trace

from ._errors import Error
from ._hooks import Attempt, Call, Hooks

__all__ = ["OpenTelemetryHooks"]

_BUCKETS = (0.001, 0.005, 0.01, 0.05, 0.1, 0.5, 1, 5, 10)


class OpenTelemetryHooks(Hooks):
    """Records a span and a duration for each call, and counts attempts and open breakers. It never records keys."""

    def __init__(
        self, tracer_provider: trace.TracerProvider | None = None, meter_provider: metrics.MeterProvider | None = None
    ) -> None:
        self._tracer = trace.get_tracer("nodenomad", tracer_provider=tracer_provider)
        meter = metrics.get_meter("nodenomad", meter_provider=meter_provider)
        self._duration = meter.create_histogram(
            "db.client.operation.duration",
            "s",
            "Duration of calls, including retries",
            explicit_bucket_boundaries_advisory=_BUCKETS,
        )
        self._attempts = meter.create_counter("nodenomad.client.attempts", "{attempt}", "RPCs sent to gateways")
        self._open = meter.create_up_down_counter("nodenomad.client.open_breakers", "{breaker}", "Open breakers")

    def on_call(self, call: Call) -> None:
        attributes = _attributes(call.method, call.error)
        self._duration.record(call.duration, attributes)
        end = time.time_ns()
        span = self._tracer.start_span(
            call.method,
            kind=trace.SpanKind.CLIENT,
            attributes={**attributes, "nodenomad.attempts": call.attempts},
            start_time=end - int(call.duration * 1e9),
        )
        if call.error is not None:
            span.set_status(trace.StatusCode.ERROR, call.error.code)
        span.end(end)

    def on_attempt(self, attempt: Attempt) -> None:
        self._attempts.add(1, {**_attributes(attempt.method, attempt.error), "nodenomad.gateway": attempt.gateway})

    def on_breaker(self, gateway: str, is_open: bool) -> None:
        self._open.add(1 if is_open else -1, {"nodenomad.gateway": gateway})


def _attributes(method: str, error: Error | None) -> dict[str, str]:
    attributes = {"db.system.name": "nodenomad", "db.operation.name": method}
    if error is not None:
        attributes["error.type"] = error.code
    return attributes
