#!/usr/bin/env python3
"""Moves a running BullMQ queue and many mixed keys from a real Redis with `nomad redis import --follow`.

NOMAD is the path of the executable, and NODENOMAD_REDIS_SERVER that of Redis. Needs Linux, redis-py and the packages of
package.json. To see whether the importer's memory stays level, compare two runs with different numbers of keys.
"""

import argparse
import contextlib
import json
import os
import queue
import signal
import subprocess
import tempfile
import threading
import time
from pathlib import Path

import redis
from launcher import free_port, wait_until
from run import HERE, TIMEOUT, Cluster

PAUSE_MAX = 2.0
LEASE_SECONDS = 5
STATE_TIMEOUT = 3600
# Creates the keys from ARGV[1] to ARGV[2]. A fifth of the keys of each type expires.
FILL = """
for n = tonumber(ARGV[1]), tonumber(ARGV[2]) do
  local key, kind, value = 'key:' .. n, n % 10, string.rep(n .. ' ', 8)
  if kind == 0 then redis.call('HSET', key, 'name', value, 'visits', n)
  elseif kind == 1 then redis.call('RPUSH', key, value, n)
  elseif kind == 2 then redis.call('SADD', key, value, n)
  elseif kind == 3 then redis.call('ZADD', key, n, 'a', 0.5, value)
  elseif kind == 4 then redis.call('XADD', key, n + 1, 'event', value)
  else redis.call('SET', key, value) end
  if n % 50 < 10 then redis.call('EXPIRE', key, 86400) end
  if n % 100 == 0 then redis.call('ZADD', 'large:zset', n, key) redis.call('RPUSH', 'large:list', value) end
end
"""


class Importer:
    """A running import with --follow."""

    def __init__(self, command):
        self.process = subprocess.Popen([*command, "--follow", "-o", "jsonl"], stdin=subprocess.DEVNULL, stdout=subprocess.PIPE)
        self.states, self.peak_kib = queue.Queue(), 0
        threading.Thread(target=self.read, daemon=True).start()

    def read(self):
        for line in self.process.stdout:
            self.states.put((time.monotonic(), json.loads(line)["state"]))
        self.states.put((float("inf"), None))

    def wait_for(self, wanted, since):
        """Waits until the importer reports a state after the time `since`."""
        while time.monotonic() < since + STATE_TIMEOUT:
            self.measure_memory()
            with contextlib.suppress(queue.Empty):
                at, state = self.states.get(timeout=0.1)
                check(state, f"the importer has exited before the state {wanted}")
                if state == wanted and at >= since:
                    return
        check(False, f"the importer has not reached the state {wanted}")

    def measure_memory(self):
        for line in Path(f"/proc/{self.process.pid}/status").read_text().splitlines():
            if line.startswith("VmHWM:"):
                self.peak_kib = int(line.split()[1])


def check(condition, message):
    if not condition:
        raise SystemExit(f"FAILED: {message}")


def start(stack, command, **options):
    process = subprocess.Popen(command, **options)
    stack.callback(process.wait)
    stack.callback(process.kill)
    return process


def start_source(stack, folder, keys):
    port = free_port()
    command = [os.environ.get("NODENOMAD_REDIS_SERVER", "redis-server"), "--port", str(port), "--bind", "127.0.0.1"]
    command += ["--dir", folder, "--save", "", "--maxmemory", str((512 << 20) + 700 * keys)]
    command += ["--repl-backlog-size", "64mb", "--repl-diskless-sync-delay", "0"]
    start(stack, command, stdout=subprocess.DEVNULL)
    source = redis.Redis("127.0.0.1", port, socket_timeout=60)

    def is_ready():
        with contextlib.suppress(redis.ConnectionError):
            return source.ping()

    wait_until("the start of Redis", is_ready)
    for first in range(0, keys, 10_000):
        source.eval(FILL, 0, first, min(first + 10_000, keys) - 1)
    return source, f"127.0.0.1:{port}"


def run(stack, folder, args):
    nomad = str(Path(os.environ.get("NOMAD", HERE.parents[1] / "target" / "debug" / "nomad")).resolve())
    cluster = stack.enter_context(Cluster(nomad, folder))
    # The pause is measured with the default memory budget, or with the one in the environment.
    cluster.node_environment = dict(os.environ)
    cluster.start(args.nodes, "--redis-user=admin")
    gateway = cluster.gateways["n1"]
    target = redis.Redis.from_url(f"redis://{gateway}", socket_timeout=60)
    source, address = start_source(stack, folder, args.keys)
    command = [nomad, "redis", "import", address, "--all-databases", "-c", cluster.admin_context]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    application = start(stack, ["node", "cutover_queue.js", str(LEASE_SECONDS * 1000)], cwd=HERE, **pipes)

    def tell(line):
        print(line, file=application.stdin, flush=True)
        reply = application.stdout.readline().strip()
        check(reply, f"the application has failed at `{line}`")
        return reply

    def verify():
        result = subprocess.run([*command, "--verify", "-o", "json"], stdout=subprocess.PIPE)
        check(result.stdout, "--verify has failed")
        return result.returncode, json.loads(result.stdout)["differences"]

    tell(f"start {address}")
    began = time.monotonic()
    importer = Importer(command)
    stack.callback(importer.process.kill)
    importer.wait_for("caught_up", began)
    print(f"loaded {args.keys} keys and caught up in {time.monotonic() - began:.1f} s", flush=True)

    broken = time.monotonic()
    source.execute_command("CLIENT", "KILL", "TYPE", "replica")
    importer.wait_for("connecting", broken)
    importer.wait_for("caught_up", time.monotonic())
    importer.process.send_signal(signal.SIGSTOP)
    time.sleep(LEASE_SECONDS + 2)
    check(target.exists("lease"), "the lease has expired in the cluster during the lag")
    importer.process.send_signal(signal.SIGCONT)
    importer.wait_for("caught_up", time.monotonic() + 1)
    check(source.info("stats")["sync_full"] == 1, "the importer has loaded another snapshot")

    # A comparison needs both sides at rest, so it gets a pause of its own, for which the lease is extended.
    tell("stop")
    source.expire("lease", 86400)
    wait_until("the last write", lambda: target.pttl("lease") % (35 * 10**12) > 1000 * 3600, TIMEOUT)
    began = time.monotonic()
    code, differences = verify()
    check(code == 0, f"--verify has found {differences}")
    print(f"verified in {time.monotonic() - began:.1f} s", flush=True)
    visits = target.hget("key:10", "visits")
    target.hset("key:10", "visits", "changed")
    code, differences = verify()
    check(code == 1 and [it["key"] for it in differences] == ["key:10"], f"--verify has found {differences}")
    target.hset("key:10", "visits", visits)
    tell(f"start {address}")
    time.sleep(2)
    importer.wait_for("caught_up", time.monotonic())

    paused = time.monotonic()
    tell("stop")
    importer.process.send_signal(signal.SIGUSR1)
    importer.wait_for("switched", paused)
    tell(f"start {gateway}")
    pause = time.monotonic() - paused
    print(f"writers paused for {pause:.2f} s", flush=True)
    importer.wait_for("finished", paused)
    print(f"expiry times in effect after {time.monotonic() - paused:.1f} s", flush=True)
    print(f"{tell('check')} ran once each; the importer's peak memory was {importer.peak_kib / 1024:.0f} MiB")
    check(importer.process.wait() == 0, "the importer has failed")
    check(0 < target.ttl("key:0") <= 86400, "an expiry time is not in effect")
    check(pause < PAUSE_MAX, f"the pause exceeds {PAUSE_MAX} s")


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--keys", type=int, default=1_000_000)
    parser.add_argument("--nodes", type=int, choices=(1, 3), default=3)
    with tempfile.TemporaryDirectory(prefix="nomad-cutover-") as folder, contextlib.ExitStack() as stack:
        run(stack, Path(folder), parser.parse_args())


if __name__ == "__main__":
    main()
