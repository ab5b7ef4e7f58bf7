"""Reads the alerts and the dashboard of `deploy/monitoring`."""

import json
from typing import Any

import yaml

from programs import ROOT

MONITORING = ROOT / "deploy/monitoring"


def rules() -> list[Any]:
    groups = yaml.safe_load((MONITORING / "alerts.yml").read_text())["groups"]
    return [rule for group in groups for rule in group["rules"]]


def dashboard() -> Any:
    return json.loads((MONITORING / "dashboard.json").read_text())


def dashboard_queries() -> list[str]:
    """The PromQL expressions of all panels and annotations, with Grafana's variables in them."""
    board = dashboard()
    targets = [target for panel in board["panels"] for target in panel.get("targets", [])]
    return [item["expr"] for item in [*targets, *board["annotations"]["list"]]]
