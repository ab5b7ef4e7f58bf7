"""Range scans that read at one timestamp and resume after a broken stream."""

from collections.abc import Generator

from ._operations import Bounds
from ._pool import Gateway
from ._proto import kv_pb2
from ._results import Row, decode_row
from ._retry import Retrier
from ._stream import Rpc, Stream


def scan(
    retrier: Retrier,
    bounds: Bounds,
    *,
    limit: int | None,
    reverse: bool,
    keys_only: bool,
    at: int,
    timeout: float | None,
) -> Generator[Row, None, None]:
    if limit == 0 or (bounds.end and bounds.start >= bounds.end):
        return
    last: bytes | None = None
    count = 0

    def start(gateway: Gateway) -> Rpc[kv_pb2.RangeResponse]:
        remaining, repeated = bounds, 0
        if last is not None and reverse:
            remaining = Bounds(bounds.start, last)
        elif last is not None:
            # The scan repeats the last key, because that key's successor can exceed the maximum key size.
            remaining, repeated = Bounds(last, bounds.end), 1
        request = kv_pb2.RangeRequest(
            range=remaining.encode(),
            limit=0 if limit is None else limit - count + repeated,
            reverse=reverse,
            keys_only=keys_only,
            at=at,
        )
        return gateway.stub.Range(request, metadata=retrier.pool.metadata)

    stream = Stream(retrier, "Range", start)
    try:
        while (page := stream.receive(timeout)) is not None:
            at = page.at
            for row in page.rows:
                if row.key == last:
                    continue
                last = row.key
                count += 1
                yield decode_row(row)
                if count == limit or (reverse and last == bounds.start):
                    return
    finally:
        stream.close()
