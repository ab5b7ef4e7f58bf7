"""Checks the dashboard's JSON against Grafana's TypeScript types. Nothing here renders it."""

import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

from monitoring import MONITORING, dashboard
from programs import attempt, output

PROGRAM = """
import type * as grafana from '@grafana/schema';
import type * as stat from '@grafana/schema/dist/esm/raw/composable/stat/panelcfg/x/StatPanelCfg_types.gen';
import type * as line from '@grafana/schema/dist/esm/raw/composable/timeseries/panelcfg/x/TimeSeriesPanelCfg_types.gen';

// JSON holds the values of enums, not their members.
type Json<T> = T extends string ? `${T}` : T extends object ? { [K in keyof T]: Json<T[K]> } : T;
// Grafana fills in the options that a panel omits.
type Panel<Type, Options> = Omit<grafana.Panel, 'type' | 'options'> & { type: Type; options: Partial<Options> };
// The schema leaves these fields to the Prometheus data source.
type Annotation = grafana.AnnotationQuery & { expr: string; titleFormat: string; useValueForTime: boolean };
type Dashboard = Omit<grafana.Dashboard, 'panels' | 'annotations'> & {
  panels: (grafana.RowPanel | Panel<'stat', stat.Options> | Panel<'timeseries', line.Options>)[];
  annotations: { list: Annotation[] };
};

export const dashboard: Json<Dashboard> =
"""


def type_check(board: Any, directory: Path) -> subprocess.CompletedProcess[str]:
    modules = Path(os.environ["GRAFANA_SCHEMA"]) / "node_modules"
    (directory / "node_modules").symlink_to(modules)
    (directory / "dashboard.ts").write_text(PROGRAM + json.dumps(board, indent=1))
    options = ["--strict", "--noEmit", "--skipLibCheck", "--module", "preserve", "--lib", "es2020"]
    return attempt(modules / ".bin/tsc", *options, directory / "dashboard.ts")


def test_the_json_is_current() -> None:
    generated = output(sys.executable, MONITORING / "dashboard.py")
    assert (MONITORING / "dashboard.json").read_text() == generated, "run dashboard.py; see its comment"


def test_the_dashboard_matches_grafanas_schema(tmp_path: Path) -> None:
    result = type_check(dashboard(), tmp_path)
    assert result.returncode == 0, result.stdout


def test_the_schema_check_finds_mistakes(tmp_path: Path) -> None:
    board = dashboard()
    board["panels"][1]["options"]["graphMode"] = "sparkle"
    board["panels"][-1]["gridPos"]["width"] = 8
    errors = type_check(board, tmp_path).stdout
    assert "sparkle" in errors
    assert "width" in errors


def test_panels_do_not_overlap() -> None:
    areas = [panel["gridPos"] for panel in dashboard()["panels"]]
    cells = [(area["x"] + x, area["y"] + y) for area in areas for x in range(area["w"]) for y in range(area["h"])]
    assert len(cells) == len(set(cells))
    assert max(x for x, _ in cells) == 23
