"""Renders the Helm chart without a cluster."""

import json
from typing import Any

import yaml

from artifacts import CHART
from programs import output

# Enables everything that needs no custom resource.
ALL_OPTIONS: dict[str, Any] = {
    "walVolume": {"enabled": True, "storageClass": "fast"},
    "encryption": {"existingSecret": "disk-key"},
    "gateways": {"redis": True, "hosts": ["db.example"], "tlsSecret": "gateway-tls"},
    "clusterId": "0123456789abcdef",
    "region": "north",
    "zone": "north-1",
}


def render(release: str = "db", namespace: str = "shop", **values: Any) -> dict[str, Any]:
    """Returns the objects by `KIND/NAME`."""
    given = json.dumps({"existingSecret": "cluster-secret", **values})
    text = output("helm", "template", release, CHART, f"--namespace={namespace}", "--values=-", stdin=given)
    return {f"{item['kind']}/{item['metadata']['name']}": item for item in yaml.safe_load_all(text) if item}
