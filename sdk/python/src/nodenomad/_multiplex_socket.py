"""A `Multiplex` stream that threads share with the leader/followers pattern, so that it needs no thread of its own.

Each caller sends its own call. One caller, the *reader*, receives the results of all, and passes that role on when it
has its own. A lone caller thus wakes no other thread, and many callers need no further connections.

The socket never blocks, and is used only under the lock, because TLS cannot read and write in parallel. Callers wait
outside the lock, in `poll` or in a queue, both of which gevent patches.
"""

import contextlib
import queue
import select
import socket
import ssl
import threading
import time
import weakref
from typing import Any, Self

from ._multiplex_protocol import READ_BYTES, UNANSWERED_MAX, Endpoint, MultiplexStream, Outcome, frame

# Receives the `Outcome` of a call, and before that possibly `_BECOME_READER`.
type _Inbox = queue.SimpleQueue[Any]

_BECOME_READER = object()
_WOULD_BLOCK = (BlockingIOError, ssl.SSLWantReadError, ssl.SSLWantWriteError)


class _ExpiredError(TimeoutError):
    """Differs from a `TimeoutError` that an application's signal handler raises."""


class SocketStream(MultiplexStream[_Inbox]):
    """Thread-safe. `close` takes no lock, so a signal handler can call it."""

    def __init__(self, endpoint: Endpoint, connection: socket.socket) -> None:
        super().__init__(endpoint)
        self._socket = connection
        # An application need not close its client.
        weakref.finalize(self, connection.close).atexit = False
        self._readable, self._writable = select.poll(), select.poll()
        self._readable.register(connection, select.POLLIN)
        self._writable.register(connection, select.POLLOUT)
        self._lock = threading.Lock()
        # The rest of the latest call. An interrupted sender leaves it, so no later call can get a wrong position.
        self._unsent = b""
        # The callers that have sent their call and have no outcome, oldest first.
        self._waiting: dict[_Inbox, None] = {}
        self._reader: _Inbox | None = None

    @classmethod
    def open(cls, endpoint: Endpoint, timeout: float) -> Self:
        if not hasattr(select, "poll"):
            raise OSError("this platform has no poll")
        deadline = time.monotonic() + timeout
        connection = socket.create_connection((endpoint.host, endpoint.port), timeout)
        if endpoint.tls:
            connection = endpoint.tls.wrap_socket(connection, server_hostname=endpoint.host)
        stream = cls(endpoint, connection)
        try:
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            connection.sendall(endpoint.request_head())
            connection.setblocking(False)
            while not stream._decoder.has_head:
                _poll(stream._readable, deadline)
                stream._read()
                stream._check_open()
        except BaseException:
            stream.close()
            raise
        return stream

    def close(self) -> None:
        # Only the last user closes the socket, or another file could take its number just before a system call.
        self._callers.add(closer := object())
        super().close()
        self._callers.discard(closer)
        if not self._callers:
            self._socket.close()

    async def call(self, request: bytes, timeout: float) -> Outcome:
        caller = threading.get_ident()
        if caller in self._callers:
            # This is a signal handler, and the call that it has interrupted may be the reader.
            return None
        deadline = time.monotonic() + timeout
        inbox: _Inbox = queue.SimpleQueue()
        try:
            self._callers.add(caller)
            return self._wait(inbox, deadline) if self._send(request, inbox, deadline) else None
        except _ExpiredError, queue.Empty:
            return self._time_out()
        except BaseException:
            self.retired = True
            raise
        finally:
            with self._lock:
                self._waiting.pop(inbox, None)
                if self._reader is inbox:
                    # The newest call probably ends last, which saves further hand-overs.
                    self._reader = next(reversed(self._waiting), None)
                    if self._reader:
                        self._reader.put(_BECOME_READER)
            self._callers.discard(caller)
            if self.retired:
                self.retire()

    def _send(self, request: bytes, inbox: _Inbox, deadline: float) -> bool:
        with self._lock:
            # A write must not become doubtful on a connection that the node has already closed.
            if not self.retired and not self._unanswered and self._readable.poll(0):
                self._read()
            if self.retired or self._unsent or len(self._unanswered) >= UNANSWERED_MAX:
                return False
            self._unsent = frame(request)
            self._register(inbox)
            is_sent = self._write(inbox)
        while not is_sent:
            _poll(self._writable, deadline)
            with self._lock:
                is_sent = self._write(inbox)
        return True

    def _write(self, inbox: _Inbox) -> bool:
        try:
            self._unsent = self._unsent[self._socket.send(self._unsent) :]
        except _WOULD_BLOCK:
            pass
        except OSError as error:
            if not _is_from_socket(error):
                raise
            # The reader finds out whether the node has sent its last response.
            self.retired, self._unsent = True, b""
        if self._unsent:
            return False
        if inbox.empty():
            self._waiting[inbox] = None
            self._reader = self._reader or inbox
        return True

    def _wait(self, inbox: _Inbox, deadline: float) -> Outcome:
        while True:
            while self._reader is inbox and inbox.empty():
                _poll(self._readable, deadline)
                with self._lock:
                    self._read()
            outcome: Outcome = inbox.get(timeout=max(0, deadline - time.monotonic()))
            if outcome is not _BECOME_READER:
                return outcome

    def _read(self) -> None:
        try:
            if not self._failure and (data := self._socket.recv(READ_BYTES)):
                self._receive(data)
            else:
                self._end("the connection was closed")
        except _WOULD_BLOCK:
            pass
        except BaseException as error:
            # After an interrupt too, because received bytes may have been lost.
            self._end(repr(error))
            if not _is_from_socket(error):
                raise

    def _deliver(self, waiter: _Inbox, outcome: Outcome) -> None:
        self._waiting.pop(waiter, None)
        waiter.put(outcome)

    def _disconnect(self) -> None:
        # This wakes the reader. The method of a TLS socket would also switch a concurrent send to plaintext.
        with contextlib.suppress(OSError):
            socket.socket.shutdown(self._socket, socket.SHUT_RDWR)


def _poll(poller: select.poll, deadline: float) -> None:
    remaining = deadline - time.monotonic()
    if remaining <= 0:
        raise _ExpiredError("no response in time")
    poller.poll(1000 * remaining)


def _is_from_socket(error: BaseException) -> bool:
    """A signal handler can raise an `OSError` too, typically a `TimeoutError` without a number."""
    return isinstance(error, OSError) and error.errno is not None
