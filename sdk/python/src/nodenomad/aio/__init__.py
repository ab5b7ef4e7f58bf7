"""The asyncio client. Start with `connect`. Rows, conditions, errors and hooks are those of `nodenomad`."""

from ._batch import Batch
from ._client import Client, connect
from ._collections import List, Map, Set
from ._graph import Graph
from ._lease import Lease, Lock, Pending
from ._stream import Stream, Subscription, Watch
from ._transaction import Transaction

__all__ = [
    "Batch",
    "Client",
    "Graph",
    "Lease",
    "List",
    "Lock",
    "Map",
    "Pending",
    "Set",
    "Stream",
    "Subscription",
    "Transaction",
    "Watch",
    "connect",
]
