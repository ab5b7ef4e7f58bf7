"""The users of the scenarios, and their context files."""

import itertools
import json
from collections.abc import Sequence
from pathlib import Path

from .cluster import Cluster
from .patterns import Json

# A self-signed certificate that has signed nothing else. Its private key was discarded.
_UNRELATED_CA = Path(__file__).resolve().parent.parent / "unrelated-ca.pem"


class Contexts:
    def __init__(self, cluster: Cluster, allowed: Sequence[str]) -> None:
        """`allowed` lists the prefixes that the user `restricted` can read and write."""
        rules = [f"{verb}:{prefix}" for prefix in allowed for verb in ("read", "write")]
        cluster.command("role", "add", "restricted", *rules)
        cluster.command("user", "add", "restricted", "--role=restricted")
        self._directory = cluster.directory / "contexts"
        self._directory.mkdir()
        self._numbers = itertools.count()
        self._cli = cluster.admin_context
        self._exported = cluster.export_context()
        admin = self._exported["token"]
        self._tokens = {
            "admin": admin,
            "restricted": cluster.export_context("--user=restricted")["token"],
            "invalid": admin[:-8] + ("1" if admin[-8] == "0" else "0") + admin[-7:],
        }
        # A node applies the metadata in order, so it then knows the earlier token too.
        cluster.wait_for_token(self._tokens["restricted"])

    def write(self, gateways: Sequence[str] | None, user: str, tls: bool | str, encoding: str | None) -> Path:
        """Returns a variant of the exported context, or the CLI's context if there are no `gateways`."""
        if gateways is None:
            return self._cli
        context = self._exported | {"gateways": gateways, "token": self._tokens[user]}
        if tls == "untrusted":
            context["gateway-ca"] = _UNRELATED_CA.read_text()
        elif not tls:
            del context["gateway-ca"]
        # A client follows the changes of its file, so no two clients share one.
        return write_context(self._directory / f"{next(self._numbers)}.toml", context, encoding)


def write_context(path: Path, context: Json, encoding: str | None = None) -> Path:
    """Creates or atomically replaces a context file. With an `encoding`, the file starts with a byte order mark."""
    # These values have the same syntax in JSON and TOML.
    text = "".join(f"{name} = {json.dumps(value)}\n" for name, value in context.items())
    draft = path.with_suffix(".new")
    draft.write_bytes(f"\ufeff{text}".encode(encoding) if encoding else text.encode())
    return draft.replace(path)
