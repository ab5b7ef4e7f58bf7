"""The container image has what a node needs and nothing else, and runs as an unprivileged user."""

import json
import ssl
import stat
from pathlib import Path

from artifacts import VERSION, is_static
from containers import Container, Image
from namespaces import Network

ROOTS = "/etc/ssl/certs/ca-certificates.crt"


def test_contents(image: Image, executable: Path) -> None:
    licenses = {f"/licenses/{name}" for name in ("LICENSE", "LICENSE-APACHE", "LICENSE-MIT", "THIRD-PARTY-NOTICES")}
    libraries = set() if is_static(executable) else {file for file in image.files if ".so." in file}
    assert image.files - libraries == {"/nomad", ROOTS, *licenses}
    assert len(ssl.create_default_context(cafile=f"{image.root}{ROOTS}").get_ca_certs()) > 100
    assert stat.S_IMODE((image.root / "tmp").stat().st_mode) == 0o1777
    owners = {name: (image.root / name).stat().st_uid for name in (".", "nomad", "data")}
    assert owners == {".": 0, "nomad": 0, "data": 65532}


def test_configuration(image: Image) -> None:
    assert image.config["User"] == "65532:65532"
    assert not image.config.get("Volumes")
    assert image.config["Labels"]["org.opencontainers.image.version"] == VERSION


def test_a_node_serves_under_its_name_and_restores_a_backup(image: Image, network: Network, tmp_path: Path) -> None:
    settings = {"NODENOMAD_BOOTSTRAP": "true", "NODENOMAD_ADVERTISE": "db:7300", "NODENOMAD_MEMORY": "1GiB"}
    container = Container(image, network, "db", settings)
    data = image.new_volume(tmp_path / "data")
    container.host.mount(data, "/data")
    container.host.mount(image.new_volume(tmp_path / "backups"), "/backups")
    node = container.start()
    node.wait_until((data / "node.json").exists, "the node is ready")

    container.exec("/nomad", "health", "--live")
    if Path("/proc/net/if_inet6").exists():
        container.exec("/nomad", "health", "--live", "--http=[::1]:7300")

    # The image has no nsswitch.conf and no resolver libraries.
    container.admin("--endpoint=db:7300", "kv", "put", "/greeting", "hello")
    container.admin("backup", "now", "/backups/first")
    container.admin("kv", "del", "/greeting")
    container.admin("restore", "/backups/first", "--prefix=/")
    assert container.admin("kv", "get", "/greeting") == "hello"

    assert node.stop() == 0
    assert json.loads(node.output().splitlines()[0])["level"] == "INFO"
    assert (data / "member.json").stat().st_uid == 65532
