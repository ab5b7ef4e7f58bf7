"""Test hosts in Linux namespaces, on a bridge that has no route to any other network. Needs root and iproute2.

Each host has its own address, host name, mounts and hosts file, so nodes can run with the exact ports, names and paths
of a manifest:

    with Network(tmp_path) as network:
        n1, client = network.add_host("n1", "n1.db.svc"), network.add_host("client")
        node = n1.start([nomad, "serve", ...], env={"NODENOMAD_DATA": ...})
        node.wait_until(lambda: client.http_status("n1", 7300, "/readyz") == 200, "n1 is ready")
        client.run([nomad, "status", ...])

The namespaces have no names, and the bridge has a namespace of its own. The machine's network therefore never changes,
runs cannot collide, and nothing is left behind if the tests are killed.
"""

import http.client
import os
import shutil
import signal
import subprocess
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Self

# Seconds. A debug executable on a busy machine is slow.
TIMEOUT = 120.0

Command = Sequence[str | Path]

# RFC 2544 reserves this range for tests.
_SUBNET = "198.18.0"
_PATH = f"{os.environ['PATH']}:/usr/sbin:/sbin"
# It is started after a command's own `PATH` has been set.
_UNSHARE = shutil.which("unshare") or "unshare"


def wait_until(condition: Callable[[], object], what: str, timeout: float = TIMEOUT) -> None:
    deadline = time.monotonic() + timeout
    while not condition():
        assert time.monotonic() < deadline, f"timed out after {timeout:.0f} s waiting until {what}"
        time.sleep(0.2)


class Process:
    """A program that runs in the background. Both of its output streams go to the file `log`."""

    def __init__(self, line: Command, log: Path) -> None:
        self.log = log
        with log.open("wb") as output:
            self._child = subprocess.Popen(
                line, env={"PATH": _PATH}, stdin=subprocess.DEVNULL, stdout=output, stderr=output
            )
        self.pid = self._child.pid

    def output(self) -> str:
        return self.log.read_text(errors="replace")

    def exit_code(self) -> int | None:
        return self._child.poll()

    def wait_until(self, condition: Callable[[], object], what: str, timeout: float = TIMEOUT) -> None:
        """Waits for the condition, but fails at once if the process exits."""

        def holds() -> bool:
            assert self.exit_code() is None, f"exited with code {self.exit_code()} before {what}:\n{self.output()}"
            return bool(condition())

        wait_until(holds, f"{what}; see {self.log}", timeout)

    def terminate(self) -> None:
        """Sends SIGTERM without waiting, so that several processes can stop together."""
        self._child.send_signal(signal.SIGTERM)

    def wait(self) -> int:
        return self._child.wait(TIMEOUT)

    def stop(self) -> int:
        self.terminate()
        return self.wait()

    def kill(self) -> None:
        self._child.kill()
        self._child.wait()


class _Namespaces:
    """New network, mount and UTS namespaces. A process keeps them alive until its standard input closes."""

    def __init__(self, cleanup: ExitStack) -> None:
        line = ["unshare", "--net", "--mount", "--uts", "sh", "-c", "echo entered; exec cat"]
        holder = cleanup.enter_context(subprocess.Popen(line, stdin=subprocess.PIPE, stdout=subprocess.PIPE))
        assert holder.stdout is not None
        assert holder.stdout.readline() == b"entered\n", "cannot create namespaces; run the tests as root"
        self.pid = holder.pid
        self.enter = ["nsenter", f"--target={self.pid}", "--net", "--mount", "--uts"]

    def configure(self, *line: str | Path) -> None:
        subprocess.run([*self.enter, *line], env={"PATH": _PATH}, check=True, timeout=TIMEOUT)

    def ip(self, arguments: str) -> None:
        self.configure("ip", *arguments.split())


class Host:
    """A machine or a container. `Network.add_host` creates it.

    Commands get only the environment that the caller passes, plus `PATH` and `HOME`. If the host has a `root`, they run
    in that directory as in a container, and their paths are relative to it. `user` is `UID:GID`.
    """

    def __init__(
        self, network: Network, names: Sequence[str], address: str, directory: Path, root: Path | None
    ) -> None:
        self.name = names[0]
        self.names = names
        self.address = address
        # Holds the host's logs and its hosts file.
        self.directory = directory
        self.root = root
        self._network = network
        self._cleanup = ExitStack()
        self._namespaces = _Namespaces(self._cleanup)
        self._started = 0

    def mount(self, source: Path, target: str, *, read_only: bool = False) -> None:
        """Binds a file or a directory for this host alone. Without a `root`, the target must already exist."""
        path = Path(target) if self.root is None else self.root / target.lstrip("/")
        if self.root is not None and not path.exists():
            path.parent.mkdir(parents=True, exist_ok=True)
            if source.is_dir():
                path.mkdir()
            else:
                path.touch()
        self._namespaces.configure("mount", "--rbind", "--options", "ro" if read_only else "rw", source, path)

    def start(self, command: Command, *, env: Mapping[str, str] | None = None, user: str | None = None) -> Process:
        self._started += 1
        process = Process(self.line(command, env, user), self.directory / f"{self._started}.log")
        self._cleanup.callback(process.kill)
        return process

    def run(
        self,
        command: Command,
        *,
        env: Mapping[str, str] | None = None,
        user: str | None = None,
        stdin: str = "",
        check: bool = True,
    ) -> subprocess.CompletedProcess[str]:
        line = self.line(command, env, user)
        result = subprocess.run(
            line, env={"PATH": _PATH}, input=stdin, capture_output=True, encoding="utf-8", timeout=TIMEOUT
        )
        assert not check or result.returncode == 0, (
            f"{command} exited with code {result.returncode} on {self.name}:\n{result.stdout}{result.stderr}"
        )
        return result

    @contextmanager
    def entered(self) -> Iterator[None]:
        """Sockets that this thread creates in the block belong to this host. Use addresses there, not names."""
        with open("/proc/thread-self/ns/net") as outside, open(f"/proc/{self._namespaces.pid}/ns/net") as inside:
            os.setns(inside.fileno(), os.CLONE_NEWNET)
            try:
                yield
            finally:
                os.setns(outside.fileno(), os.CLONE_NEWNET)

    def http_get(self, name: str, port: int, path: str) -> tuple[int, str]:
        """Sends a plaintext request from this host to the host `name`. The status is 0 if there is no response."""
        connection = http.client.HTTPConnection(self._network.host(name).address, port, timeout=10)
        try:
            with self.entered():
                connection.connect()
            connection.request("GET", path)
            response = connection.getresponse()
            return response.status, response.read().decode()
        except (OSError, http.client.HTTPException) as error:
            return 0, str(error)
        finally:
            connection.close()

    def http_status(self, name: str, port: int, path: str) -> int:
        return self.http_get(name, port, path)[0]

    def line(self, command: Command, env: Mapping[str, str] | None = None, user: str | None = None) -> list[str | Path]:
        """Returns the command line that runs `command` on this host."""
        variables = {"PATH": _PATH, "HOME": "/" if self.root else str(self.directory), **(env or {})}
        # Each program replaces the previous one, so signals reach the command itself.
        line = [*self._namespaces.enter, "env", *(f"{name}={value}" for name, value in variables.items()), _UNSHARE]
        if self.root is not None:
            line += [f"--root={self.root}", "--wd=/"]
        if user is not None:
            uid, gid = user.split(":")
            line += [f"--setuid={uid}", f"--setgid={gid}"]
        return [*line, "--", *command]


class Network:
    """Leaving the `with` block kills all processes of all hosts. Their logs stay in `directory`."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._cleanup = ExitStack()
        self._hosts: list[Host] = []
        self._added = 0

    def __enter__(self) -> Self:
        self._switch = _Namespaces(self._cleanup)
        self._switch.ip("link add switch up type bridge mcast_snooping 0")
        return self

    def __exit__(self, *_: object) -> None:
        self._cleanup.close()

    def add_host(self, name: str, *aliases: str, root: Path | None = None) -> Host:
        """Adds a host with an unused address. From now on, every host resolves its name and aliases."""
        self._added += 1
        directory = self._directory / f"host-{self._added}-{name}"
        directory.mkdir(parents=True)
        host = Host(self, (name, *aliases), f"{_SUBNET}.{self._added}", directory, root)
        self._cleanup.push(host._cleanup)
        self._hosts.append(host)
        inside = host._namespaces
        self._switch.ip(f"link add {_port(host)} up master switch type veth peer name eth0 netns {inside.pid}")
        inside.ip(f"address add {host.address}/24 dev eth0")
        inside.ip("link set eth0 up")
        inside.ip("link set lo up")
        inside.configure("hostname", name)
        self._write_hosts_files()
        # Nothing listens there, so a name that is not in the hosts file fails at once.
        (directory / "resolv.conf").write_text("nameserver 127.0.0.1\noptions timeout:1 attempts:1\n")
        for file in ("hosts", "resolv.conf"):
            host.mount(directory / file, f"/etc/{file}", read_only=True)
        if root is not None:
            for kernel in ("/proc", "/dev"):
                host.mount(Path(kernel), kernel)
        return host

    def remove_host(self, host: Host) -> None:
        """Kills the host's processes and withdraws its names. A later host can take the names, at a new address."""
        self._switch.ip(f"link delete {_port(host)}")
        host._cleanup.close()
        self._hosts.remove(host)
        self._write_hosts_files()

    def set_link(self, host: Host, *, up: bool) -> None:
        self._switch.ip(f"link set {_port(host)} {'up' if up else 'down'}")

    def host(self, name: str) -> Host:
        return {known: host for host in self._hosts for known in host.names}[name]

    def _write_hosts_files(self) -> None:
        lines = ["127.0.0.1 localhost", *(f"{host.address} {' '.join(host.names)}" for host in self._hosts)]
        for host in self._hosts:
            # A bind mount follows the inode, so the file must be rewritten in place.
            (host.directory / "hosts").write_text("\n".join(lines) + "\n")


def _port(host: Host) -> str:
    return f"port{host.address.rpartition('.')[2]}"
