#!/usr/bin/env python3
"""Fills the folder that NODENOMAD_RELEASES names, for the ignored tests in tests/process/upgrade.rs.

For each release, the script builds the release's commit into DIR/RELEASE/nomad.xz, unless that file exists. It then
loads clusters of that executable, records their contents, kills the nodes and archives their directories. A release's
files appear only once all of them are complete, and replace earlier ones.
"""

import argparse
import base64
import hashlib
import json
import lzma
import os
import signal
import socket
import subprocess
import sys
import tarfile
import tempfile
from collections.abc import Iterable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any, BinaryIO

from launcher import ClusterError, Launcher, wait_until

ROOT = Path(__file__).resolve().parents[2]
# A release is numbered by its highest cluster version.
COMMITS = {1: "b858b0a", 2: "9e0303c", 3: "7691ae3", 4: "70e2800f", 5: "32321548"}
STOP_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
# The commands with which upgrade.rs reads a whole Redis key of each type.
REDIS_READS = {
    "string": "GET {}",
    "hash": "HVALS {}",
    "list": "LRANGE {} 0 -1",
    "set": "SMEMBERS {}",
    "zset": "ZRANGE {} 0 -1 WITHSCORES",
    "stream": "XRANGE {} - +",
}


def run(*command: object, cwd: Path, env: Mapping[str, str] | None = None) -> str:
    """Returns the command's output. An interruption also kills the command's children, such as Cargo's compilers."""
    line, pipe = [str(argument) for argument in command], subprocess.PIPE
    with subprocess.Popen(
        line, cwd=cwd, env=env, stdin=pipe, stdout=pipe, stderr=pipe, start_new_session=True
    ) as child:
        try:
            output, errors = child.communicate()
        except BaseException:
            with suppress(ProcessLookupError):
                os.killpg(child.pid, signal.SIGKILL)
            child.wait()
            raise
    if child.returncode != 0:
        raise RuntimeError(f"`{' '.join(line)}` exited with {child.returncode}:\n{errors.decode(errors='replace')}")
    return output.decode()


def compress(data: bytes, file: Path) -> None:
    file.write_bytes(lzma.compress(data, preset=1))


def build(commit: str, work: Path) -> bytes:
    """Returns the stripped executable of a commit."""
    try:
        run("git", "archive", "--prefix=source/", "--output", work / "source.tar", commit, cwd=ROOT)
    except RuntimeError as error:
        raise RuntimeError(f"{error}try: git fetch --unshallow") from None
    run("tar", "-xf", "source.tar", cwd=work)
    env = os.environ | {"CARGO_TARGET_DIR": str(work / "target"), "CARGO_PROFILE_RELEASE_STRIP": "symbols"}
    run("cargo", "build", "--release", "--locked", "--bin", "nomad", cwd=work / "source", env=env)
    return (work / "target/release/nomad").read_bytes()


def free_ports(release: int) -> Iterator[int]:
    """Yields ports that are free for TCP and UDP.

    An archived node keeps its port, and the tests run in parallel. Each release therefore has its own range, above the
    ports that the tests choose and below those that the kernel assigns.
    """
    ports = range(30_000 + 100 * release, 30_100 + 100 * release)
    for port in ports:
        try:
            for kind in (socket.SOCK_STREAM, socket.SOCK_DGRAM):
                with socket.socket(type=kind) as probe:
                    probe.bind(("127.0.0.1", port))
        except OSError:
            continue
        yield port
    raise RuntimeError(f"too few of the ports {ports[0]} to {ports[-1]} are free")


class ReleasedCluster(Launcher):
    def __init__(self, release: int, program: Path, directory: Path, cleanup: ExitStack, count: int) -> None:
        directory.mkdir()
        super().__init__(program, directory)
        cleanup.enter_context(self)
        ports = free_ports(release)
        self.flags = {f"n{n + 1}": [f"--listen=127.0.0.1:{next(ports)}"] for n in range(count)}
        self.redis_port = next(ports)
        if release >= 2:
            self.flags["n1"] += [f"--redis=127.0.0.1:{self.redis_port}", "--redis-user=admin"]
        if release >= 3:
            self.flags["n3"].append(f"--encryption-key-command=printf %064d {release}")
        self.form(count, "--split-at=/k/01000")
        wait_until("the replication of all shards", self.is_replicated)

    def client_line(self) -> list[str | Path]:
        return [*super().client_line(), "--timeout=30s"]

    def put(self, rows: Iterable[Mapping[str, str]]) -> None:
        self.command("kv", "batch", stdin="".join(json.dumps({"put": row}) + "\n" for row in rows))

    def restart(self) -> None:
        """Restarts each node cleanly, so that earlier writes are in its replicas' files and not only in its log."""
        for name in self.flags:
            self.terminate(name)
            self.start_node(name)
        wait_until("the recovery of all shards", self.is_replicated)

    def kill_and_archive(self, file: Path, folder: str) -> None:
        self.check_running()
        self.kill(self.running)
        for log in self.directory.glob("*.log"):
            log.unlink()
        # An encrypted node's files do not compress, and xz processes them fastest with its smallest dictionary.
        filters = [{"id": lzma.FILTER_LZMA2, "preset": 0, "dict_size": 4096}]
        with lzma.open(file, "wb", filters=filters) as packed, tarfile.open(fileobj=packed, mode="w") as archive:
            archive.add(self.directory / "n1" if len(self.flags) == 1 else self.directory, folder)


class Redis:
    def __init__(self, connection: socket.socket, replies: BinaryIO) -> None:
        self._connection, self._replies = connection, replies

    def request(self, line: str, *more: object) -> Any:
        """Sends the space-separated arguments of `line`, followed by `more`."""
        arguments = [str(argument).encode() for argument in (*line.split(), *more)]
        self._connection.sendall(
            b"*%d\r\n" % len(arguments) + b"".join(b"$%d\r\n%b\r\n" % (len(a), a) for a in arguments)
        )
        return self._reply(line)

    def _reply(self, request: str) -> Any:
        line = self._replies.readline().decode().rstrip()
        match line[:1], line[1:]:
            case "+", text:
                return text
            case ":", number:
                return int(number)
            case "$", length if length != "-1":
                return self._replies.read(int(length) + 2)[:-2].decode("latin-1")
            case "*", length:
                return [self._reply(request) for _ in range(int(length))]
        raise RuntimeError(f"the Redis command `{request}` failed: {line or 'the connection was closed'}")


@contextmanager
def connect(port: int) -> Iterator[Redis]:
    with socket.create_connection(("127.0.0.1", port), timeout=60) as connection, connection.makefile("rb") as replies:
        yield Redis(connection, replies)


def load_redis(release: int, redis: Redis) -> dict[str, Any]:
    """Writes keys of all types. Returns the type, length and digest of each, and whether it has a TTL."""
    recorded = {}
    for database in (3, 0):
        redis.request(f"SELECT {database}")
        redis.request("SET r:string expires EX 300000000")
        if release >= 3:
            redis.request("PFADD r:hll", *range(50))
        for size, count in (("small", 5), ("large", 3000)):
            members = [f"member-{n}" for n in range(count)]
            pairs = [item for pair in enumerate(members) for item in pair]
            redis.request(f"HSET r:hash-{size}", *pairs)
            redis.request(f"ZADD r:zset-{size}", *pairs)
            redis.request(f"RPUSH r:list-{size}", *members)
            redis.request(f"SADD r:set-{size}", *members)
            for n in range(1, min(count, 600) + 1):
                redis.request(f"XADD r:stream-{size} {n}-0 n {n}")
        for key in sorted(redis.request("KEYS r:*")):
            kind = redis.request("TYPE", key)
            reply = redis.request(REDIS_READS[kind].format(key))
            digest = hashlib.sha256(repr(reply).encode()).hexdigest()[:16]
            recorded[f"{database} {key}"] = [kind, len(reply), digest, redis.request("TTL", key) >= 0]
    return recorded


def load_rows(cluster: ReleasedCluster) -> None:
    """Writes the rows that every release has. Those after the restart are only in the logs."""
    cluster.put({"key": f"/k/{n:05}", "value": f"value {n} é"} for n in range(6000))
    binary = base64.b64encode(bytes(range(256)) * 1024).decode()
    cluster.put([{"key": "/k/binary", "value_b64": binary}, {"key": "/k/empty", "value": ""}])
    cluster.command("kv", "put", "/k/expires", "x", "--ttl=87600h")
    cluster.command("kv", "del", "/k/00001")
    cluster.restart()
    cluster.put({"key": f"/k/{n:05}", "value": f"overwritten {n}"} for n in range(0, 6000, 100))
    cluster.command("kv", "incr", "/k/ünï", "42")


def load_release_3(cluster: ReleasedCluster, redis: Redis) -> dict[str, Any]:
    """Uses the features that release 3 added. Returns commands that read their data, each with its output."""
    fields = {"email": {"type": "string", "x-unique": True}, "age": {"type": "integer", "x-index": True}}
    schema = {"title": "person", "x-prefix": "/person/", "properties": fields}
    (cluster.directory.parent / "person.json").write_text(json.dumps(schema))
    cluster.command("schema", "apply", str(cluster.directory.parent / "person.json"))
    cluster.put({"key": f"/person/{n}", "value": json.dumps({"email": f"p{n}", "age": n % 9})} for n in range(200))
    cluster.command("view", "create", "ages", "SELECT age, count(*) AS n FROM '/person/' GROUP BY age", "--into=/ages/")
    wait_until("the rows of the view", lambda: cluster.command("range", "--prefix=/ages/", "-ojsonl").count("\n") == 9)
    cluster.command("graph", "create")
    for name in "abc":
        cluster.command("graph", "vertex", "put", f"town/{name}", f"name={name}")
    for start, end in ("ab", "bc"):
        cluster.command("graph", "edge", "put", f"town/{start}", "road", f"town/{end}", "km:=4")
    cluster.command("class", "set", "/cart/", "persistent", "writes=available")
    cluster.command("set", "add", "/cart/ann", "milk", "tea")
    cluster.command("kv", "incr", "/cart/n")
    cluster.command("kv", "put", "/large", "-", stdin="0123456789" * 150_000)
    redis.request("XGROUP CREATE r:stream-large g 0")
    redis.request("XREADGROUP GROUP g w COUNT 40 STREAMS r:stream-large >")
    redis.request("FUNCTION LOAD", "#!lua name=numbers\nredis.register_function('seven', function() return 7 end)")
    commands = [
        ["query", "SELECT key FROM '/person/' WHERE age = 4 ORDER BY key", "-o", "jsonl"],
        ["query", "SELECT age, n FROM '/ages/' ORDER BY age", "-o", "jsonl"],
        ["graph", "query", "MATCH (a)-[e:road]->(b) RETURN a.name, e.km, b.name ORDER BY a.name", "-o", "jsonl"],
        ["set", "ls", "/cart/ann", "-o", "raw"],
        ["kv", "get", "/large", "-o", "raw"],
    ]
    requests = ["XPENDING r:stream-large g", "FCALL seven 0", "PFCOUNT r:hll"]
    return {
        "commands": [[command, cluster.command(*command)] for command in commands],
        "redis_commands": [[request.split(), redis.request(request)] for request in requests],
    }


def load_release_4(cluster: ReleasedCluster, redis: Redis) -> list[Any]:
    """Leaves an expiring field, a finished job and a recent split. Returns a Redis command with its reply."""
    redis.request("HSET r:fields a 1 b 2")
    redis.request("HEXPIREAT r:fields 4000000000 FIELDS 1 a")
    cluster.put({"key": f"/deleted/{n}", "value": "x"} for n in range(100))
    cluster.command("kv", "del", "--prefix", "/deleted/")
    shards = json.loads(cluster.command("shard", "ls", "-o", "json"))
    parent = next(shard["id"] for shard in shards if shard.get("start") == "/k/01000")
    cluster.command("shard", "split", str(parent), "--at=/k/04000")
    request = "HEXPIRETIME r:fields FIELDS 2 a b"
    return [request.split(), redis.request(request)]


def record(release: int, cluster: ReleasedCluster, output: Path) -> None:
    """Loads the cluster, and writes its contents and its archive to `output`."""
    name = cluster.directory.name
    load_rows(cluster)
    if release == 1:
        compress(cluster.command("range", "--prefix=/", "-ojsonl").encode(), output / f"{name}.jsonl.xz")
        cluster.kill_and_archive(output / f"{name}.tar.xz", name)
        return
    cluster.command("role", "add", "k-reader", "read:/k/")
    cluster.command("user", "add", "ann", "--role=k-reader")
    cluster.command("user", "cert", "ann", f"--file={cluster.directory / 'ann.toml'}")
    with connect(cluster.redis_port) as redis:
        contents: dict[str, Any] = {"redis": load_redis(release, redis)}
        if release >= 3:
            contents |= load_release_3(cluster, redis)
        if release >= 4:
            contents["redis_commands"].append(load_release_4(cluster, redis))
    # The second backup is incremental, and adds a transaction across two shards.
    cluster.command("backup", "now", str(cluster.directory / "backup"))
    cluster.command("txn", "run", "-", stdin="incr /k/0 -5; incr /k/z 5")
    cluster.command("backup", "now", str(cluster.directory / "backup"))
    rows = cluster.command("range", "--prefix", "/k/" if release >= 3 else "/", "-ojson")
    compress(json.dumps(contents | {"rows": json.loads(rows)}).encode(), output / "contents.json.xz")
    if release in (3, 4):
        # Without a quorum, the increment stays in the outbox of n1.
        cluster.check_running()
        cluster.kill(["n2", "n3"])
        if cluster.json("kv", "incr", "/cart/n", "-e", cluster.addresses["n1"]["quic"])["state"] != "accepted":
            raise RuntimeError("the increment of /cart/n did not stay in the outbox of n1")
    cluster.kill_and_archive(output / f"{name}.tar.xz", ".")


def fill(release: int, folder: Path) -> None:
    folder.parent.mkdir(parents=True, exist_ok=True)
    with ExitStack() as cleanup:
        cleanup.callback(signal.pthread_sigmask, signal.SIG_UNBLOCK, STOP_SIGNALS)
        work = Path(cleanup.enter_context(tempfile.TemporaryDirectory()))
        # The files are staged next to `folder`, because a rename cannot cross file systems.
        staged = Path(cleanup.enter_context(tempfile.TemporaryDirectory(prefix=".", dir=folder.parent))) / folder.name
        staged.mkdir()
        packed, program = folder / "nomad.xz", work / "nomad"
        if not packed.exists():
            print(f"release {release}: building {COMMITS[release]}, which takes several minutes", flush=True)
            packed = staged / "nomad.xz"
            compress(build(COMMITS[release], work), packed)
        try:
            program.write_bytes(lzma.decompress(packed.read_bytes()))
        except lzma.LZMAError as error:
            raise RuntimeError(f"cannot unpack {packed}: {error}; delete the file to build it again") from None
        program.chmod(0o755)
        print(f"release {release}: recording its data", flush=True)
        for name, count in [("one", 1), ("three", 3)] if release == 1 else [("three", 3)]:
            record(release, ReleasedCluster(release, program, work / name, cleanup, count), staged)
        # A signal must not leave a mix of old and new files.
        signal.pthread_sigmask(signal.SIG_BLOCK, STOP_SIGNALS)
        folder.mkdir(exist_ok=True)
        for file in staged.iterdir():
            file.replace(folder / file.name)


def stop(number: int, _frame: object) -> None:
    """Exits through the cleanup code, which a second signal must not interrupt."""
    for other in STOP_SIGNALS:
        signal.signal(other, signal.SIG_IGN)
    sys.exit(128 + number)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("folder", metavar="DIR", type=Path, help="the folder to fill")
    parser.add_argument("releases", metavar="RELEASE", type=int, nargs="*", default=[], help="the default is all")
    arguments = parser.parse_args()
    if unknown := set(arguments.releases) - set(COMMITS):
        parser.error(f"release {min(unknown)} does not exist; choose from {', '.join(map(str, COMMITS))}")
    for number in STOP_SIGNALS:
        signal.signal(number, stop)
    for release in arguments.releases or COMMITS:
        folder = arguments.folder.resolve() / str(release)
        try:
            fill(release, folder)
        except (ClusterError, OSError, RuntimeError, subprocess.TimeoutExpired) as error:
            sys.exit(f"error: cannot fill {folder}: {error}")


if __name__ == "__main__":
    main()
