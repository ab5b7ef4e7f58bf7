#!/usr/bin/env python3
"""Runs programs that use real client libraries against three nodes, and kills the node that leads the most shards.

    run.py [PROGRAM ...]                              run these programs, or all of them
    run.py --gateways HOST:PORT[,...] [PROGRAM ...]   use running servers, such as Redis, and kill no node

NOMAD is the path of the executable. NODE_PATH, PYTHON, JARS (with a folder per program), REDIS_CLI and REDIS_EXPORTER
locate the client libraries. A program whose libraries are missing is reported as skipped.
"""

import argparse
import contextlib
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from launcher import Launcher, free_port, wait_until

HERE = Path(__file__).resolve().parent
PROGRAMS = ["redis_py.py", "django_cache.py", "locks.py", "ioredis.js", "node_redis.js", "redlock.js", "rate_limits.js"]
PROGRAMS += ["bullmq.js", "connect_redis.js", "socketio.js", "redis_cli.sh", "celery_tasks.py", "rq_jobs.py", "redis_rs"]
PROGRAMS += ["sidekiq_jobs.rb", "spring_session", "django_channels.py", "python_limits.py", "redis_exporter.py"]
# The killed node stays down until these programs have ended.
SENTINEL_PROGRAMS = ["celery_sentinel.py", "ioredis_sentinel.js", "go_redis_sentinel"]
# These programs run last, after the nodes have restarted with --redis-cluster.
CLUSTER_PROGRAMS = ["redis_py_cluster.py", "ioredis_cluster.js", "go_redis_cluster"]
PROGRAMS += ["redis_py_cache.py", *SENTINEL_PROGRAMS, *CLUSTER_PROGRAMS]
NAME, PASSWORD = "app", "open sesame"
# How long a program runs before the node is killed, while it is down, and after it has restarted, in seconds.
BEFORE, DOWNTIME, AFTER = 2, 4, 2
# A cluster client must switch to another node, so its node stays down for longer than the client is allowed to pause.
CLUSTER_DOWNTIME = 12
TIMEOUT = 60


class Cluster(Launcher):
    """A cluster with a Redis gateway on each node, and one user account."""

    def start(self, size: int, *flags: str) -> None:
        self.gateways = {f"n{number + 1}": f"127.0.0.1:{free_port()}" for number in range(size)}
        self.flags = {name: ["--redis", gateway, *flags] for name, gateway in self.gateways.items()}
        self.form(size, "--split-at", "io:,node:,py:")
        # Spring Session turns on keyspace notifications when it starts.
        self.command("role", "add", "notifications", "config")
        self.command("user", "add", NAME, "--role", "writer", "--role", "notifications")
        self.command("user", "password", NAME, stdin=PASSWORD + "\n")
        self.ca = self.directory / "ca.pem"
        self.ca.write_text(self.command("cert", "ca"))
        self.wait_until_healthy()

    def wait_until_healthy(self) -> None:
        wait_until("a healthy cluster", self.is_healthy, TIMEOUT)

    def enable_cluster_mode(self) -> None:
        for name, flags in self.flags.items():
            if "--redis-cluster" not in flags:
                flags.append("--redis-cluster")
                self.terminate(name)
                self.start_node(name)
                self.wait_until_healthy()

    def leader(self) -> str:
        """Returns the node that leads the most user shards."""
        leaders = [f"n{shard['leader']}" for shard in self.json("shard", "ls") if shard["id"]]
        return max(self.gateways, key=leaders.count)


def command_for(program, scratch):
    """Returns (command, None) for a program, or (None, reason) if its dependencies are missing."""
    if program == "redis_exporter.py" and not shutil.which(os.environ.setdefault("REDIS_EXPORTER", "prometheus-redis-exporter")):
        return None, "redis_exporter is not installed"
    if program.endswith(".py"):
        python = os.environ.get("PYTHON", sys.executable)
        imports = "import redis, celery" + ("" if program.startswith("celery") else ", django_redis, rq, channels_redis, limits")
        available = subprocess.run([python, "-c", imports], capture_output=True).returncode == 0
        return ([python, program], None) if available else (None, "the packages in requirements.txt are not installed")
    if program.endswith(".js"):
        available = shutil.which("node") and (HERE / "node_modules" / "ioredis").exists()
        return (["node", program], None) if available else (None, "Node.js or its packages are not installed")
    if program.endswith(".rb"):
        return (["ruby", program], None) if shutil.which("sidekiq") else (None, "Sidekiq is not installed")
    if (HERE / program / "pom.xml").exists():
        jars = Path(os.environ.get("JARS", HERE.parents[1] / "target/tools/clients/jars"), program).resolve()
        available = shutil.which("java") and (jars / "pom.xml").exists()
        # The optimizing compiler only slows down so short a run.
        command = ["java", "-XX:TieredStopAtLevel=1", "-Xmx256m", "-cp", f"{jars}/*", *(HERE / program).glob("*.java")]
        return (command, None) if available else (None, "Java or the libraries in pom.xml are not installed")
    if program == "redis_rs":
        options = ["--quiet", "--manifest-path", HERE / program / "Cargo.toml"]
        available = subprocess.run(["cargo", "fetch", *options], capture_output=True).returncode == 0
        return (["cargo", "run", *options], None) if available else (None, "redis-rs cannot be fetched")
    if (HERE / program / "go.mod").exists():
        # The dependencies are resolved in a copy, so that the checkout stays unchanged.
        folder = shutil.copytree(HERE / program, scratch / program, dirs_exist_ok=True)
        tidy = ["go", "mod", "tidy"]
        available = shutil.which("go") and subprocess.run(tidy, cwd=folder, capture_output=True).returncode == 0
        if available:
            subprocess.run(["go", "build", "-o", "program"], cwd=folder, check=True)
        return ([folder / "program"], None) if available else (None, "Go is not installed, or go-redis cannot be fetched")
    available = shutil.which(os.environ.setdefault("REDIS_CLI", "redis-cli"))
    return (["bash", program], None) if available else (None, "redis-cli is not installed")


def run(program, gateways, scratch, cluster=None, victim=None):
    """Runs a program. Returns whether it passed, or None if it was skipped."""
    command, missing = command_for(program, scratch)
    if missing:
        print(f"  --  {program}: skipped: {missing}", flush=True)
        return None
    start = time.monotonic()
    environment = dict(os.environ, GATEWAYS=",".join(gateways), DOOMED=cluster.gateways[victim] if victim else gateways[0])
    environment["PYTHONFAULTHANDLER"] = "1"
    if cluster:
        environment |= {"CA": str(cluster.ca), "NAME": NAME, "PASSWORD": PASSWORD}
    child = subprocess.Popen(
        command, cwd=HERE, env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
    )
    output = []
    for line in child.stdout:
        if line.strip() == "ready":
            break
        output.append(line)
    time.sleep(BEFORE)
    if victim:
        cluster.kill([victim])
        time.sleep(CLUSTER_DOWNTIME if program in CLUSTER_PROGRAMS else DOWNTIME)
        if program not in SENTINEL_PROGRAMS:
            cluster.start_node(victim)
            time.sleep(AFTER)
    try:
        rest, _ = child.communicate(timeout=TIMEOUT)
    except subprocess.TimeoutExpired:
        # Python and Go programs print their stacks on this signal.
        child.send_signal(signal.SIGABRT)
        with contextlib.suppress(subprocess.TimeoutExpired):
            child.wait(timeout=10)
        child.kill()
        rest = child.communicate()[0] + "\nthe program did not exit in time"
    output.append(rest)
    if victim and victim not in cluster.running:
        cluster.start_node(victim)
    text, passed = "".join(output).strip(), child.returncode == 0
    last = text.splitlines()[-1] if text else ""
    elapsed = time.monotonic() - start
    print(f"  {'ok' if passed else 'FAILED'}  {program}: {last if passed else text} ({elapsed:.0f} s)", flush=True)
    return passed


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--gateways")
    parser.add_argument("programs", nargs="*", default=PROGRAMS)
    args = parser.parse_args()
    if args.gateways:
        with tempfile.TemporaryDirectory(prefix="nomad-clients-") as folder:
            results = [run(program, args.gateways.split(","), Path(folder)) for program in args.programs]
        return 1 if False in results else 0
    nomad = os.environ.get("NOMAD", str(HERE.parents[1] / "target" / "debug" / "nomad"))
    with tempfile.TemporaryDirectory(prefix="nomad-clients-") as folder:
        with Cluster(nomad, Path(folder)) as cluster:
            cluster.start(3)
            results = []
            for program in sorted(args.programs, key=lambda program: program in CLUSTER_PROGRAMS):
                if program in CLUSTER_PROGRAMS:
                    cluster.enable_cluster_mode()
                cluster.wait_until_healthy()
                # The first node is the primary, to which cluster and Sentinel clients send their writes.
                victim = "n1" if program in CLUSTER_PROGRAMS + SENTINEL_PROGRAMS else cluster.leader()
                gateways = [gateway for name, gateway in cluster.gateways.items() if name != victim]
                results.append(run(program, gateways, Path(folder), cluster, victim))
    return 1 if False in results else 0


if __name__ == "__main__":
    sys.exit(main())
