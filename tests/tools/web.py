"""An HTTP client that sends URLs unchanged, follows no redirects and keeps no cookies."""

import json
from collections.abc import Iterator, Mapping
from contextlib import closing, contextmanager
from dataclasses import dataclass, field, replace
from http.client import HTTPConnection, HTTPMessage, HTTPResponse
from typing import Any

from launcher import TIMEOUT


@dataclass(frozen=True)
class Response:
    status: int
    headers: HTTPMessage
    body: bytes

    def json(self, status: int = 200) -> Any:
        """Returns the parsed body, after checking the status."""
        assert self.status == status, self.body
        return json.loads(self.body)


@dataclass(frozen=True)
class Client:
    address: str
    headers: Mapping[str, str] = field(default_factory=dict)

    def with_headers(self, headers: Mapping[str, str]) -> Client:
        return replace(self, headers={**self.headers, **headers})

    def request(self, method: str, target: str, body: bytes | None = None) -> Response:
        with self.stream(method, target, body) as response:
            return Response(response.status, response.headers, response.read())

    @contextmanager
    def stream(
        self, method: str, target: str, body: bytes | None = None, timeout: float = TIMEOUT
    ) -> Iterator[HTTPResponse]:
        with closing(HTTPConnection(self.address, timeout=timeout)) as connection:
            connection.request(method, target, body, self.headers)
            with connection.getresponse() as response:
                yield response
