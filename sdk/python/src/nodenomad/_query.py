"""SQL queries. The order of the rows can differ between runs, so a stream is retried only before its first row."""

import json
from collections.abc import Generator, Mapping
from typing import Any

from ._errors import UnavailableError
from ._pool import Gateway
from ._proto import kv_pb2
from ._retry import Retrier
from ._stream import Rpc, Stream


def query_request(sql: str, parameters: Mapping[str, Any], at: int, max_rows_read: int | None) -> kv_pb2.QueryRequest:
    if max_rows_read is not None and max_rows_read < 1:
        raise ValueError("max_rows_read must be at least 1")
    encoded = json.dumps(dict(parameters), allow_nan=False)
    return kv_pb2.QueryRequest(query=sql, parameters_json=encoded, at=at, max_rows_read=max_rows_read or 0)


def run_query(
    retrier: Retrier, request: kv_pb2.QueryRequest, timeout: float | None
) -> Generator[dict[str, Any], None, None]:
    columns: list[str] = []
    has_rows = False

    def start(gateway: Gateway) -> Rpc[kv_pb2.QueryResponse]:
        if has_rows:
            raise UnavailableError("the query was interrupted after some of its rows; run it again")
        return gateway.stub.Query(request, metadata=retrier.pool.metadata)

    stream = Stream(retrier, "Query", start, resumable=False)
    try:
        while (batch := stream.receive(timeout)) is not None:
            columns = list(batch.columns) or columns
            for row in batch.rows_json:
                has_rows = True
                yield dict(zip(columns, json.loads(row), strict=True))
    finally:
        stream.close()
