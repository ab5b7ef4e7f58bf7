"""A minimal RESP2 client, which never reconnects or retries, so that a check sees every error."""

import socket
from collections.abc import Sequence
from typing import Any

from launcher import ClusterError


def encode_command(command: Sequence[object]) -> bytes:
    args = [arg if isinstance(arg, bytes) else str(arg).encode() for arg in command]
    return b"*%d\r\n%s" % (len(args), b"".join(b"$%d\r\n%s\r\n" % (len(arg), arg) for arg in args))


class RedisConnection:
    def __init__(self, port: int) -> None:
        self._socket = socket.create_connection(("127.0.0.1", port))
        self._replies = self._socket.makefile("rb")

    def close(self) -> None:
        self._replies.close()
        self._socket.close()

    def call(self, *command: object) -> Any:
        return self.pipeline([command])[0]

    def pipeline(self, commands: Sequence[Sequence[object]]) -> list[Any]:
        """Returns the replies. An error reply raises a `ClusterError`."""
        self._socket.sendall(b"".join(map(encode_command, commands)))
        return [self._reply(command[0]) for command in commands]

    def _reply(self, name: object) -> Any:
        line = self._replies.readline().rstrip()
        match line[:1], line[1:]:
            case b"$" | b"*", b"-1":
                return None
            case b"+", text:
                return text
            case b":", number:
                return int(number)
            case b"$", length:
                return self._replies.read(int(length) + 2)[:-2]
            case b"*", length:
                return [self._reply(name) for _ in range(int(length))]
        raise ClusterError(f"{name} failed: {line.decode(errors='replace') or 'the connection was closed'}")
