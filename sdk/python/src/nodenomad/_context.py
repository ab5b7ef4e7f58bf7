"""Context files: a cluster's gateway addresses and a user's token."""

import ipaddress
import os
import re
import tomllib
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Self

from ._errors import ContextError
from ._runtime import log

_EXPORT = "nomad context export --sdk"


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
        """Reads a file that `nomad context export --sdk` has printed, in UTF-8."""
        return cls._parse(_read(path), path)

    @classmethod
    def _parse(cls, data: bytes, path: str | os.PathLike[str]) -> Self:
        try:
            table = tomllib.loads(re.sub("\r\n?", "\n", data.decode("utf-8-sig")))
        except ValueError as error:
            raise _unreadable(path, error) from error

        def read[T](name: str, kind: type[T]) -> T | None:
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
        return _host(address) is not None and (self.encrypted or not self.token or is_loopback(address))

    def allows_proxy(self, address: str) -> bool:
        """A proxy from the environment could read a plaintext token, and cannot reach a loopback address."""
        return self.encrypted and not is_loopback(address)


class ContextFile:
    """A context file that can be replaced while a client uses it. Not thread-safe."""

    def __init__(self, path: str | os.PathLike[str]) -> None:
        # Symbolic links are followed at each read, because Kubernetes updates a secret by changing one.
        self._path = Path(path).absolute()
        self._data = _read(path)
        self.context = Context._parse(self._data, path)

    def reload(self) -> Context:
        """Returns the last usable context that the file has held."""
        try:
            # Opening a pipe again could block forever.
            data = self._path.read_bytes() if self._path.is_file() else b""
        except OSError:
            data = b""
        if data and data != self._data:
            self._data = data
            try:
                context = Context._parse(data, self._path)
                # The CA comes last, so a half-written file can be a valid context without TLS.
                if self.context.encrypted and not context.encrypted:
                    raise ContextError(f"the context {self._path} no longer enables TLS")
                self.context = context
            except ContextError as error:
                log.warning("the client keeps its previous context: %s", error)
        return self.context


def locate(path: str | os.PathLike[str] | None) -> str | os.PathLike[str]:
    """Returns the given path, or the file that `NODENOMAD_CONTEXT` selects: a path, or the name of a CLI context."""
    if path:
        return path
    name = os.environ.get("NODENOMAD_CONTEXT")
    if not name:
        raise ContextError("no context file was given, and NODENOMAD_CONTEXT is not set", hint=_EXPORT)
    if os.path.dirname(name) or name.endswith(".toml") or os.path.isfile(name):
        return name
    config = os.environ.get("XDG_CONFIG_HOME", "")
    return Path(config if os.path.isabs(config) else os.path.expanduser("~/.config"), f"nodenomad/contexts/{name}.toml")


def is_loopback(address: str) -> bool:
    host = _host(address) or ""
    try:
        return host == "localhost" or ipaddress.ip_address(host).is_loopback
    except ValueError:
        return False


def _read(path: str | os.PathLike[str]) -> bytes:
    try:
        with open(path, "rb") as file:
            return file.read()
    except (OSError, ValueError) as error:
        raise _unreadable(path, error) from error


def _unreadable(path: str | os.PathLike[str], error: Exception) -> ContextError:
    return ContextError(f"cannot read the context {path}", because=[str(error)], hint=_EXPORT)


def _host(address: str) -> str | None:
    host, _, port = address.rpartition(":")
    if host and "/" not in host and port.isdecimal():
        return host.removeprefix("[").removesuffix("]")
    return None
