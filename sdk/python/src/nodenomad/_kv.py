"""The unary calls on keys. `Client` documents them."""

from collections.abc import Iterable, Mapping

from ._methods import DELETE, GET, INCR, PUT, TXN
from ._operations import Condition, Data, Operation, Ttl, encode_condition, encode_operation, to_bytes, ttl_ms
from ._proto import kv_pb2
from ._results import DeleteResult, IncrResult, OperationResult, PutResult, Row, TxnResult, current_row, optional_row
from ._retry import Retrier

Conditions = Mapping[str, Condition] | Mapping[bytes, Condition] | Mapping[Data, Condition]


async def get(retrier: Retrier, key: Data, at: int | None, stale: bool | None, timeout: float | None) -> Row | None:
    request = kv_pb2.GetRequest(key=to_bytes(key), at=at or 0)
    if stale is not None:
        request.consistency = kv_pb2.CONSISTENCY_STALE if stale else kv_pb2.CONSISTENCY_LINEARIZABLE
    return optional_row(await retrier.read(GET, request, retrier.deadline(timeout)))


async def put(
    retrier: Retrier, key: Data, value: Data, ttl: Ttl | None, condition: Condition | None, timeout: float | None
) -> PutResult:
    test = None if condition is None else encode_condition(condition)
    request = kv_pb2.PutRequest(key=to_bytes(key), value=to_bytes(value), ttl_ms=ttl_ms(ttl), condition=test)
    response = await retrier.write(PUT, request, retrier.deadline(timeout))
    return PutResult(response.done, response.ts, current_row(response))


async def delete(retrier: Retrier, key: Data, condition: Condition | None, timeout: float | None) -> DeleteResult:
    test = None if condition is None else encode_condition(condition)
    request = kv_pb2.DeleteRequest(key=to_bytes(key), condition=test)
    response = await retrier.write(DELETE, request, retrier.deadline(timeout))
    return DeleteResult(response.done, response.ts, response.existed, current_row(response))


async def incr(retrier: Retrier, key: Data, by: int, timeout: float | None) -> IncrResult:
    response = await retrier.write(INCR, kv_pb2.IncrRequest(key=to_bytes(key), by=by), retrier.deadline(timeout))
    return IncrResult(response.value, response.ts)


async def txn(
    retrier: Retrier,
    conditions: Conditions | None,
    then: Iterable[Operation],
    otherwise: Iterable[Operation],
    timeout: float | None,
) -> TxnResult:
    request = kv_pb2.TxnRequest(
        conditions=[
            kv_pb2.TxnCondition(key=to_bytes(key), condition=encode_condition(condition))
            for key, condition in (conditions.items() if conditions else ())
        ],
        then=map(encode_operation, then),
        otherwise=map(encode_operation, otherwise),
    )
    response = await retrier.write(TXN, request, retrier.deadline(timeout))
    results = tuple(OperationResult(optional_row(r), r.existed, r.value) for r in response.results)
    return TxnResult(response.done, response.ts, None if response.results_missing else results)
