"""Runs the examples of `docs/tables.md` with PostgreSQL and SQLite, and measures the memory of `nomad kv import`."""

import json
import os
import pwd
import shutil
import subprocess
import tempfile
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path

import pytest

import manual
from cluster import Cluster
from launcher import TIMEOUT

PAGE = manual.ROOT / "docs/tables.md"
COLUMNS = "(id bigint PRIMARY KEY, name text, zip text, balance numeric, active boolean)"
CUSTOMERS = f"""
CREATE TABLE customer {COLUMNS};
CREATE TABLE customer_copy {COLUMNS};
INSERT INTO customer VALUES
    (1, 'Zoë "Z", Jr.', '01067', 1.234, true),
    (2, '=1+1', '10115', -20.5, false),
    (3, '''=guarded', NULL, NULL, NULL),
    (4, '', '007', 0, true),
    (5, NULL, '12345', 1000000, false),
    (6, ' two\nlines ', '1e3', 0.00001, true),
    (7, ' padded ', '99999', 7, true),
    (8, 'NA', '00000', 8, true);
"""
# The rows fill the memory of the search for duplicates already at this size.
ROWS = 100_000


@dataclass(frozen=True)
class Shell:
    directory: Path
    environment: Mapping[str, str]

    def run(self, script: str, stdin: str = "") -> str:
        line = ["bash", "-euo", "pipefail", "-c", script]
        result = subprocess.run(
            line,
            cwd=self.directory,
            env=self.environment,
            input=stdin,
            capture_output=True,
            encoding="utf-8",
            timeout=TIMEOUT,
        )
        assert result.returncode == 0, f"{script}\n{result.stderr}"
        return result.stdout


@pytest.fixture(scope="module")
def postgres() -> Iterator[dict[str, str]]:
    """A server that listens only on a socket in its own directory. Yields the environment of its clients."""
    # PostgreSQL refuses to run as root.
    user = pwd.getpwnam("nobody").pw_uid if os.getuid() == 0 else None
    with tempfile.TemporaryDirectory() as directory:
        if user is not None:
            shutil.chown(directory, user)

        def run(program: str, *arguments: str) -> None:
            line = [program, f"--pgdata={directory}/data", *arguments]
            subprocess.run(line, user=user, cwd=directory, stdout=subprocess.DEVNULL, timeout=TIMEOUT, check=True)

        run("initdb", "--username=test", "--auth=trust", "--encoding=UTF8", "--no-locale", "--no-sync")
        run("pg_ctl", "start", f"--log={directory}/log", f"--options=-c listen_addresses= -k {directory}")
        try:
            yield {"PGHOST": directory, "PGUSER": "test", "PGDATABASE": "postgres", "PGCLIENTENCODING": "UTF8"}
        finally:
            run("pg_ctl", "stop", "--mode=immediate")


@pytest.fixture(scope="module")
def shell(cluster: Cluster, postgres: dict[str, str], tmp_path_factory: pytest.TempPathFactory) -> Shell:
    """A shell in which all examples of the page have run."""
    shell = Shell(tmp_path_factory.mktemp("tables"), cluster.environment | postgres)
    (shell.directory / "orders.csv").write_bytes(manual.code_blocks(PAGE, "csv")[0].encode("utf-8-sig"))
    shell.run("psql --set ON_ERROR_STOP=1", CUSTOMERS)
    shell.run("sqlite3 -bail shop.db", CUSTOMERS)
    for block in manual.code_blocks(PAGE, "sh"):
        shell.run(block)
    return shell


def test_the_orders_survive_an_export_and_an_import(shell: Shell, cluster: Cluster) -> None:
    assert {key: json.loads(value) for key, value in cluster.rows("/order/").items()} == {
        b"/order/1": {"id": 1, "city": "Köln", "zip": "50667", "total": 1200.5},
        b"/order/2": {"id": 2, "city": "Dresden", "zip": "01067", "total": 19.9},
        b"/order/3": {"id": 3, "city": "Köln", "total": 5},
    }
    totals = shell.run("sqlite3 shop.db 'SELECT city, total(total) FROM orders GROUP BY city ORDER BY city'")
    assert totals == "Dresden|19.9\nKöln|1205.5\n"


def test_postgresql_gets_its_rows_back(shell: Shell) -> None:
    def rows(table: str) -> list[object]:
        lines = shell.run(f"psql -At -c 'SELECT row_to_json({table}) FROM {table} ORDER BY id'").splitlines()
        return [json.loads(line) for line in lines]

    assert len(rows("customer")) == 8
    assert rows("customer_copy") == rows("customer")


def test_sqlite_gets_its_rows_back(shell: Shell) -> None:
    def rows(table: str) -> list[object]:
        return list(json.loads(shell.run(f"sqlite3 -json shop.db 'SELECT * FROM {table} ORDER BY id'")))

    assert len(rows("customer")) == 8
    assert rows("customer_copy") == rows("customer")


def peak_mib(cluster: Cluster, directory: Path, form: str, rows: int) -> float:
    """Imports a file, or for JSON its copy on standard input, and returns the peak resident memory."""
    file, report = directory / "rows", directory / "peak"
    with file.open("w") as output:
        if form == "csv":
            output.write("id,city,total\n")
            output.writelines(f"{n},city {n % 100},{n % 1000}.5\n" for n in range(rows))
        else:
            json.dump([{"id": n, "city": f"city {n % 100}"} for n in range(rows)], output)
    # The peak of a direct child would include the memory of this process.
    line = ["/usr/bin/time", "--format=%M", f"--output={report}", "nomad", "kv", "import", "--output=json"]
    line += [str(file) if form == "csv" else "-", f"--prefix=/{form}/", "--key=id"]
    with file.open("rb") as stdin:
        result = subprocess.run(line, env=cluster.environment, stdin=stdin, capture_output=True, timeout=15 * TIMEOUT)
    assert result.returncode == 0, result.stderr
    assert json.loads(result.stdout)["rows"] == rows
    return int(report.read_text()) / 1024


@pytest.mark.parametrize("form", ["csv", "json"])
def test_memory_stays_level_at_ten_times_the_size(cluster: Cluster, tmp_path: Path, form: str) -> None:
    small = peak_mib(cluster, tmp_path, form, ROWS)
    large = peak_mib(cluster, tmp_path, form, 10 * ROWS)
    print(f"\n{form}: {small:.0f} MiB for {ROWS:,} rows, {large:.0f} MiB for {10 * ROWS:,}")
    assert large < 1.25 * small
