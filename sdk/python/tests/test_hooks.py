"""Hooks observe calls and cannot change their results."""

import pytest
from conftest import BUSY, Node
from opentelemetry.sdk.metrics import MeterProvider
from opentelemetry.sdk.metrics.export import InMemoryMetricReader
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

import nodenomad as nn
from nodenomad._proto import kv_pb2
from nodenomad.otel import OpenTelemetryHooks

pytestmark = pytest.mark.usefixtures("both_clients")


def test_a_failing_hook_does_not_fail_a_write(node: Node) -> None:
    class Failing(nn.Hooks):
        def on_attempt(self, attempt: nn.Attempt) -> None:
            raise RuntimeError

    node.will(kv_pb2.PutResponse(done=True))
    with nn.Client(nn.Context([node.address]), hooks=[Failing()]) as client:
        assert client.put("k", "v")


def test_opentelemetry_gets_a_child_span_and_metrics(node: Node) -> None:
    spans, reader, tracers = InMemorySpanExporter(), InMemoryMetricReader(), TracerProvider()
    tracers.add_span_processor(SimpleSpanProcessor(spans))
    hooks = OpenTelemetryHooks(tracers, MeterProvider([reader]))
    node.will(BUSY, kv_pb2.PutResponse(done=True))
    with (
        nn.Client(nn.Context([node.address]), hooks=[hooks]) as client,
        tracers.get_tracer("t").start_as_current_span("p"),
    ):
        client.put("k", "v")

    put, parent = spans.get_finished_spans()
    assert (put.name, put.parent) == ("Put", parent.context)
    assert (put.attributes or {})["nodenomad.attempts"] == 2
    data = reader.get_metrics_data()
    assert data
    names = {metric.name for metric in data.resource_metrics[0].scope_metrics[0].metrics}
    assert names == {"db.client.operation.duration", "nodenomad.client.attempts"}
