"""Write IDs, which let the cluster recognize a retry. `WriteId` in kv.proto describes the protocol."""

import secrets
import threading
import time

from ._proto import kv_pb2

# A sequence number must be less than this far above the lowest awaited one.
WINDOW = 4096
# The protocol allows 30 s.
_MAX_TIMESTAMP_AGE = 20.0


class WriteIds:
    """Allocates IDs, and tracks the highest timestamp that the client has received. Thread-safe."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._seen = 0
        self._seen_at: float | None = None
        self._new_identity()

    def _new_identity(self) -> None:
        self._client = secrets.randbelow(2**64 - 1) + 1
        self._next = 1
        # A dictionary keeps insertion order, so its first key is the lowest awaited sequence number.
        self._awaited: dict[int, None] = {}

    def observe(self, timestamp: int) -> None:
        """Records a current timestamp from a node. The timestamp of a stored row is not current."""
        with self._lock:
            self._seen = max(self._seen, timestamp)
            self._seen_at = time.time()

    @property
    def fresh(self) -> bool:
        """Whether the highest timestamp is recent enough for a new ID."""
        # The wall clock, unlike the monotonic one, advances while the machine is suspended.
        return self._seen_at is not None and 0 <= time.time() - self._seen_at < _MAX_TIMESTAMP_AGE

    def allocate(self) -> kv_pb2.WriteId:
        with self._lock:
            if self._next - next(iter(self._awaited), self._next) >= WINDOW:
                self._new_identity()
            sequence = self._next
            self._next += 1
            self._awaited[sequence] = None
            return kv_pb2.WriteId(
                client=self._client, sequence=sequence, lowest_awaited=next(iter(self._awaited)), first_seen=self._seen
            )

    def release(self, write_id: kv_pb2.WriteId) -> None:
        """Records that the client will not send this ID again."""
        with self._lock:
            if write_id.client == self._client:
                del self._awaited[write_id.sequence]
