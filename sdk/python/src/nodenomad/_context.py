"""Context files: a cluster's gateway addresses and a user's token."""

import ipaddress
import os
import tomllib
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Self, TypeVar

from ._errors import ContextError

_EXPORT = "nomad context export --sdk"
T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class Context:
    """Where a cluster is, and how to authenticate to it.

    Attributes:
        gateways: The HTTP addresses of one or more nodes, as `HOST:PORT`.
        token: A user token. A cluster that runs with `--insecure` needs none.
        gateway_ca: Enables TLS, and trusts the certificates in this PEM text.
        tls: Enables TLS. Without `gateway_ca`, the client trusts gRPC's default roots.
    """

    gateways: Sequence[str]
    token: str | None = field(default=None, repr=False)
    gateway_ca: str | None = field(default=None, repr=False)
    tls: bool = False

    def __post_init__(self) -> None:
        if not self.gateways:
            raise ContextError("the context lists no gateways", hint=_EXPORT)
        if self.token and not (self.token.isascii() and self.token.isprintable()):
            raise ContextError("the token contains characters that no token has", hint=_EXPORT)
        for address in self.gateways:
            if not isinstance(address, str) or _host(address) is None:
                raise ContextError(f"the gateway address {address!r} does not have the form HOST:PORT")
            if not self.allows(address):
                raise ContextError(f"{address} is not a loopback address, so the token requires TLS", hint=_EXPORT)

    @classmethod
    def load(cls, path: str | os.PathLike[str]) -> Self:
        """Reads a file that `nomad context export --sdk` has printed."""
        try:
            with open(path, "rb") as file:
                table = tomllib.load(file)
        except (OSError, ValueError) as error:
            raise ContextError(f"cannot read the context {path}", because=[str(error)], hint=_EXPORT) from error

        def read(name: str, kind: type[T]) -> T | None:
            value = table.get(name)
            if value is None or isinstance(value, kind):
                return value
            raise ContextError(f"`{name}` in the context {path} must be a {kind.__name__}")

        context = cls(
            gateways=tuple(read("gateways", list) or ()),
            token=read("token", str),
            gateway_ca=read("gateway-ca", str),
            tls=read("tls", bool) or False,
        )
        if not context.token and not read("insecure", bool):
            raise ContextError(f"the context {path} has no token", hint=_EXPORT)
        return context

    @property
    def encrypted(self) -> bool:
        """Whether connections use TLS."""
        return self.tls or bool(self.gateway_ca)

    def allows(self, address: str) -> bool:
        """Whether the client can call this address without sending its token over a network in plaintext."""
        host = _host(address)
        if host is None:
            return False
        if self.encrypted or not self.token or host == "localhost":
            return True
        try:
            return ipaddress.ip_address(host).is_loopback
        except ValueError:
            return False


def _host(address: str) -> str | None:
    host, _, port = address.rpartition(":")
    if host and "/" not in host and port.isdecimal():
        return host.removeprefix("[").removesuffix("]")
    return None
