"""The Python client for NodeNomad, a distributed key-value database. Start with `connect`.

`nodenomad.aio` has the same client for asyncio.
"""

from ._batch import Batch
from ._client import Client, connect
from ._collections import List, Map, ReadOptions, Set, UpdateOptions
from ._context import Context
from ._errors import (
    AlreadyRegisteredError,
    BoundExceededError,
    ClosedError,
    ConflictError,
    ContextError,
    DuplicateValueError,
    Error,
    FeedBrokenError,
    FeedMovedError,
    HistoryExpiredError,
    IncompleteBatchError,
    InvalidRequestError,
    LeaseLostError,
    Outcome,
    PermissionDeniedError,
    ResourceExhaustedError,
    SchemaViolationError,
    UnauthenticatedError,
    UnavailableError,
    UnknownOutcomeError,
    UnsupportedError,
)
from ._feed import Feed, FeedBatch
from ._graph import Graph, VertexDeletion
from ._hooks import Attempt, Call, Hooks
from ._lease import Lease
from ._lock import Holder, Lock
from ._operations import Condition, Delete, Exists, Get, Incr, Operation, Put, TsIs, ValueIs
from ._pubsub import Gap, Message
from ._query import QueryWarning
from ._results import (
    DeleteResult,
    ExpireResult,
    IncrResult,
    OperationResult,
    PrefixDeletion,
    PutResult,
    Row,
    TxnResult,
    UpdateResult,
)
from ._threads import Stream
from ._transaction import Transaction
from ._watch import Change, ChangeKind, Event, Watch

__all__ = [
    "AlreadyRegisteredError",
    "Attempt",
    "Batch",
    "BoundExceededError",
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
    "DuplicateValueError",
    "Error",
    "Event",
    "Exists",
    "ExpireResult",
    "Feed",
    "FeedBatch",
    "FeedBrokenError",
    "FeedMovedError",
    "Gap",
    "Get",
    "Graph",
    "HistoryExpiredError",
    "Holder",
    "Hooks",
    "IncompleteBatchError",
    "Incr",
    "IncrResult",
    "InvalidRequestError",
    "Lease",
    "LeaseLostError",
    "List",
    "Lock",
    "Map",
    "Message",
    "Operation",
    "OperationResult",
    "Outcome",
    "PermissionDeniedError",
    "PrefixDeletion",
    "Put",
    "PutResult",
    "QueryWarning",
    "ReadOptions",
    "ResourceExhaustedError",
    "Row",
    "SchemaViolationError",
    "Set",
    "Stream",
    "Transaction",
    "TsIs",
    "TxnResult",
    "UnauthenticatedError",
    "UnavailableError",
    "UnknownOutcomeError",
    "UnsupportedError",
    "UpdateOptions",
    "UpdateResult",
    "ValueIs",
    "VertexDeletion",
    "Watch",
    "connect",
]
