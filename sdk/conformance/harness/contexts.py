"""The users of the scenarios, and their context files."""

import json
from collections.abc import Sequence
from pathlib import Path

from .cluster import Cluster

# A self-signed certificate that has signed nothing else. Its private key was discarded.
_UNRELATED_CA = Path(__file__).resolve().parent.parent / "unrelated-ca.pem"


class Contexts:
    def __init__(self, cluster: Cluster, directory: Path, prefixes: Sequence[str]) -> None:
        rules = [f"{verb}:{prefix}allowed/" for prefix in prefixes for verb in ("read", "write")]
        cluster.command("role", "add", "restricted", *rules)
        cluster.command("user", "add", "restricted", "--role=restricted")
        self._path = directory / "sdk.toml"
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

    def write(self, gateways: Sequence[str] | None, user: str, tls: bool | str) -> Path:
        """Returns a variant of the exported context, or the CLI's context if there are no `gateways`."""
        if gateways is None:
            return self._cli
        context = self._exported | {"gateways": gateways, "token": self._tokens[user]}
        if tls == "untrusted":
            context["gateway-ca"] = _UNRELATED_CA.read_text()
        elif not tls:
            del context["gateway-ca"]
        # These values have the same syntax in JSON and TOML.
        self._path.write_text("".join(f"{name} = {json.dumps(value)}\n" for name, value in context.items()))
        return self._path
