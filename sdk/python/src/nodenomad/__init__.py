"""The Python client for NodeNomad, a distributed key-value database. Start with `connect`.

`nodenomad.aio` has the same client for asyncio.
"""

from ._batch import Batch
from ._client import Client, connect
from ._context import Context
from ._errors import (
    ClosedError,
    ConflictError,
    ContextError,
    Error,
    HistoryExpiredError,
    InvalidRequestError,
    Outcome,
    PermissionDeniedError,
    ResourceExhaustedError,
    UnauthenticatedError,
    UnavailableError,
    UnknownOutcomeError,
)
from ._graph import Graph, VertexDeletion
from ._hooks import Attempt, Call, Hooks
from ._operations import Condition, Delete, Exists, Get, Incr, Operation, Put, TsIs, ValueIs
from ._results import DeleteResult, IncrResult, OperationResult, PutResult, Row, TxnResult
from ._transaction import Transaction
from ._watch import Change, ChangeKind, Event, Watch

__all__ = [
    "Attempt",
    "Batch",
    "Call",
    "Change",
    "ChangeKind",
    "Client",
    "ClosedError",
    "Condition",
    "ConflictError",
    "Context",
    "ContextError",
    "Delete",
    "DeleteResult",
    "Error",
    "Event",
    "Exists",
    "Get",
    "Graph",
    "HistoryExpiredError",
    "Hooks",
    "Incr",
    "IncrResult",
    "InvalidRequestError",
    "Operation",
    "OperationResult",
    "Outcome",
    "PermissionDeniedError",
    "Put",
    "PutResult",
    "ResourceExhaustedError",
    "Row",
    "Transaction",
    "TsIs",
    "TxnResult",
    "UnauthenticatedError",
    "UnavailableError",
    "UnknownOutcomeError",
    "ValueIs",
    "VertexDeletion",
    "Watch",
    "connect",
]
