"""`--peers lan` finds the right cluster on a network that has two, and Avahi sees the announcements."""

import json
from pathlib import Path

from artifacts import run
from namespaces import Host, Network, Process, wait_until


class Node:
    def __init__(self, nomad: Path, host: Host, data: Path, *options: str | Path) -> None:
        self.nomad, self.host, self.data = nomad, host, data
        (data / "node.json").unlink(missing_ok=True)
        self.process: Process = host.start(
            [nomad, "serve", "--data", data, "--peers=lan", "--no-context", "--memory=1GiB", *options]
        )

    def ready(self) -> Node:
        self.process.wait_until((self.data / "node.json").exists, f"{self.data.name} is ready")
        return self

    def wait_for_log(self, text: str) -> None:
        self.process.wait_until(lambda: text in self.process.output(), f"{self.data.name} logs: {text}")

    def cluster(self) -> str:
        return str(json.loads((self.ready().data / "node.json").read_text())["cluster_id"])

    def command(self, context: Path, line: str) -> str:
        endpoint = f"--endpoint={self.host.address}:7300"
        return self.host.run([self.nomad, "-c", context, endpoint, *line.split()]).stdout


def new_secret(nomad: Path, path: Path) -> Path:
    path.write_text(run(nomad, "token", "secret"))
    path.chmod(0o600)
    return path


def test_nodes_join_the_cluster_of_their_secret_or_token(nomad: Path, network: Network, tmp_path: Path) -> None:
    def start(name: str, *options: str | Path) -> Node:
        return Node(nomad, network.add_host(name), tmp_path / name, *options)

    secret = new_secret(nomad, tmp_path / "secret")
    early = start("early", "--secret-file", secret)
    other = start("other", "--bootstrap").ready()
    early.process.wait_until(lambda: "has a different secret" in early.process.output(), "it has polled the other")
    assert not (early.data / "member.json").exists()

    first = start("first", "--secret-file", secret, "--bootstrap").ready()
    # A second --bootstrap, as after a lost disk, must not create another cluster.
    repeated = start("repeated", "--secret-file", secret, "--bootstrap")
    guest = start("guest", "--token", other.command(other.data / "admin.toml", "token new -o raw").strip())
    assert early.cluster() == repeated.cluster() == first.cluster() != other.cluster() == guest.cluster()


def test_clusters_with_one_secret_report_each_other(nomad: Path, network: Network, tmp_path: Path) -> None:
    secret, hosts = new_secret(nomad, tmp_path / "secret"), [network.add_host(name) for name in "ab"]

    def start(n: int, *options: str) -> Node:
        return Node(nomad, hosts[n], tmp_path / f"n{n}", "--secret-file", secret, *options).ready()

    # The second node founds while the first is down.
    assert start(0, "--bootstrap").process.stop() == 0
    nodes = [start(1, "--bootstrap"), start(0)]
    for node, other in [nodes, nodes[::-1]]:
        node.wait_for_log(f"{other.host.address}:7300 belongs to cluster {other.cluster()}")


def test_members_find_each_other_at_new_addresses(nomad: Path, network: Network, tmp_path: Path) -> None:
    secret, context = new_secret(nomad, tmp_path / "secret"), tmp_path / "n0/admin.toml"

    def start_all(*first_options: str) -> list[Node]:
        options = [first_options, (), ()]
        nodes = [
            Node(nomad, network.add_host(f"n{n}"), tmp_path / f"n{n}", "--secret-file", secret, *options[n])
            for n in range(3)
        ]
        return [node.ready() for node in nodes]

    def is_replicated() -> bool:
        shards = json.loads(nodes[0].command(context, "shard ls -o json"))
        return all(sum(replica["role"] == "voter" for replica in shard["replicas"]) == 3 for shard in shards)

    nodes = start_all("--bootstrap")
    wait_until(is_replicated, "every shard has three voters")
    nodes[0].command(context, "kv put /greeting hello")
    old_addresses = {node.host.address for node in nodes}
    for node in nodes:
        network.remove_host(node.host)

    nodes = start_all()
    assert old_addresses.isdisjoint(node.host.address for node in nodes)
    assert nodes[2].command(context, "kv get /greeting -o raw").strip() == "hello"


def test_avahi_sees_a_member_until_it_stops(nomad: Path, network: Network, tmp_path: Path) -> None:
    observer = network.add_host("observer")
    # Avahi and D-Bus keep their sockets in /run, which only this host may see.
    (tmp_path / "run/dbus").mkdir(parents=True)
    observer.mount(tmp_path / "run", "/run")
    bus = observer.start(["dbus-daemon", "--system", "--nofork", "--nopidfile"])
    bus.wait_until((tmp_path / "run/dbus/system_bus_socket").exists, "D-Bus is ready")
    avahi = observer.start(["avahi-daemon", "--no-chroot", "--no-drop-root", "--no-rlimits"])
    avahi.wait_until(lambda: "Server startup complete" in avahi.output(), "Avahi is ready")

    def browse() -> str:
        return observer.run(["avahi-browse", "--parsable", "--resolve", "--terminate", "_nodenomad._udp"]).stdout

    node = Node(nomad, network.add_host("db"), tmp_path / "db", "--bootstrap").ready()
    wait_until(lambda: f";{node.host.address};7300;" in browse(), "Avahi resolves the node")
    assert f"cluster={node.cluster()}" in browse()
    assert node.process.stop() == 0
    wait_until(lambda: browse() == "", "the announcement is withdrawn", timeout=15)
