"""The unary calls on keys. `Client` documents them."""

from collections.abc import Iterable, Mapping

from ._methods import ADD, COUNT, DELETE, DELETE_PREFIX, EXPIRE, GET, GET_MANY, INCR, PUT, TXN
from ._operations import (
    Bounds,
    Condition,
    Data,
    Operation,
    Ttl,
    encode_condition,
    encode_operation,
    to_bytes,
    to_bytes_list,
    ttl_ms,
)
from ._proto import kv_pb2
from ._range import selects_nothing
from ._results import (
    DeleteResult,
    ExpireResult,
    IncrResult,
    OperationResult,
    PrefixDeletion,
    PutResult,
    Row,
    TxnResult,
    current_row,
    optional_row,
)
from ._retry import Retrier

Conditions = Mapping[str, Condition] | Mapping[bytes, Condition] | Mapping[Data, Condition]


async def get(
    retrier: Retrier, key: Data, at: int | None, stale: bool | None, skip_renewal: bool, timeout: float | None
) -> Row | None:
    request = kv_pb2.GetRequest(key=to_bytes(key), at=at or 0, skip_renewal=skip_renewal)
    if stale is not None:
        request.consistency = kv_pb2.CONSISTENCY_STALE if stale else kv_pb2.CONSISTENCY_LINEARIZABLE
    return optional_row(await retrier.read(GET, request, retrier.deadline(timeout)))


async def get_many(
    retrier: Retrier, keys: Iterable[Data], at: int | None, skip_renewal: bool, timeout: float | None
) -> list[Row | None]:
    request = kv_pb2.GetManyRequest(keys=to_bytes_list(keys), at=at or 0, skip_renewal=skip_renewal)
    response = await retrier.read(GET_MANY, request, retrier.deadline(timeout))
    return [optional_row(result) for result in response.results]


async def count(retrier: Retrier, bounds: Bounds, timeout: float | None) -> int:
    if selects_nothing(bounds, None):
        return 0
    request = kv_pb2.CountRequest(range=bounds.encode())
    return (await retrier.read(COUNT, request, retrier.deadline(timeout, lengthy=True))).count


async def put(
    retrier: Retrier,
    key: Data,
    value: Data,
    ttl: Ttl | None,
    condition: Condition | None,
    allow_accepted: bool,
    timeout: float | None,
) -> PutResult:
    test = None if condition is None else encode_condition(condition)
    request = kv_pb2.PutRequest(
        key=to_bytes(key), value=to_bytes(value), ttl_ms=ttl_ms(ttl), condition=test, allow_accepted=allow_accepted
    )
    response = await retrier.write(PUT, request, retrier.deadline(timeout))
    return PutResult(response.done, response.ts, current_row(response), response.accepted_copies)


async def delete(
    retrier: Retrier, key: Data, condition: Condition | None, allow_accepted: bool, timeout: float | None
) -> DeleteResult:
    test = None if condition is None else encode_condition(condition)
    request = kv_pb2.DeleteRequest(key=to_bytes(key), condition=test, allow_accepted=allow_accepted)
    response = await retrier.write(DELETE, request, retrier.deadline(timeout))
    return DeleteResult(response.done, response.ts, response.existed, current_row(response), response.accepted_copies)


async def incr(
    retrier: Retrier,
    key: Data,
    by: int,
    ttl: Ttl | None,
    low: int | None,
    high: int | None,
    allow_accepted: bool,
    timeout: float | None,
) -> IncrResult:
    if low is None and high is None:
        request = kv_pb2.IncrRequest(key=to_bytes(key), by=by, ttl_ms=ttl_ms(ttl), allow_accepted=allow_accepted)
        response = await retrier.write(INCR, request, retrier.deadline(timeout))
    else:
        add = kv_pb2.AddOperation(by=by, ttl_ms=ttl_ms(ttl), min=low, max=high)
        response = await retrier.write(ADD, kv_pb2.AddRequest(key=to_bytes(key), add=add), retrier.deadline(timeout))
    return IncrResult(response.value, response.ts, response.accepted_copies)


async def expire(retrier: Retrier, key: Data, ttl: Ttl, timeout: float | None) -> ExpireResult:
    return await _change_ttl(retrier, kv_pb2.ExpireRequest(key=to_bytes(key), ttl_ms=ttl_ms(ttl)), timeout)


async def persist(retrier: Retrier, key: Data, timeout: float | None) -> ExpireResult:
    return await _change_ttl(retrier, kv_pb2.ExpireRequest(key=to_bytes(key), persist=True), timeout)


async def _change_ttl(retrier: Retrier, request: kv_pb2.ExpireRequest, timeout: float | None) -> ExpireResult:
    response = await retrier.write_without_id(EXPIRE, request, retrier.deadline(timeout))
    return ExpireResult(None if response.accepted_copies else response.existed, response.accepted_copies)


async def delete_prefix(retrier: Retrier, prefix: Data, timeout: float | None) -> PrefixDeletion:
    request = kv_pb2.DeletePrefixRequest(prefix=to_bytes(prefix))
    response = await retrier.write_without_id(DELETE_PREFIX, request, retrier.deadline(timeout, lengthy=True))
    return PrefixDeletion(response.deleted, response.job or None, tuple(response.skipped_prefixes))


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
