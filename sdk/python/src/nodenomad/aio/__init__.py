"""The asyncio client. Start with `connect`. Rows, conditions, errors and hooks are those of `nodenomad`."""

from ._batch import Batch
from ._client import Client, connect
from ._graph import Graph
from ._stream import Stream, Watch
from ._transaction import Transaction

__all__ = ["Batch", "Client", "Graph", "Stream", "Transaction", "Watch", "connect"]
