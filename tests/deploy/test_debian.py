"""The Debian package passes lintian, and behaves as documented under dpkg in a minimal Debian 12.

No systemd runs there. The tests start the unit's command themselves, and record what the package asks of systemd.
"""

import os
import re
import shutil
import socket
from collections.abc import Iterator
from pathlib import Path

import pytest

from artifacts import DEPLOY, ROOT, VERSION, run
from namespaces import TIMEOUT, Host, Network

SETTINGS = "/etc/nodenomad/nomad.toml"
UNIT = "/lib/systemd/system/nodenomad.service"


@pytest.fixture(scope="module")
def package(executable: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    fast = {"DPKG_DEB_COMPRESSOR_TYPE": "gzip", "DPKG_DEB_COMPRESSOR_LEVEL": "1"}
    maintainer = {"DEB_MAINTAINER": "Test Maintainer <test@users.noreply.github.com>"}
    path = Path(run(DEPLOY / "debian/build", executable, tmp_path_factory.mktemp("deb"), env=fast | maintainer))
    yield path
    path.unlink()


@pytest.fixture
def root(package: Path, tmp_path: Path) -> Iterator[Path]:
    """A minimal Debian that has the package at /package.deb."""
    run("cp", "--archive", os.environ["DEBIAN_ROOT"], tmp_path / "root")
    shutil.copy(package, tmp_path / "root/package.deb")
    yield tmp_path / "root"
    shutil.rmtree(tmp_path / "root")


def shell(host: Host, script: str) -> str:
    return host.run(["/bin/sh", "-ec", script]).stdout.strip()


def test_lintian(package: Path) -> None:
    # That tag is about uploads to Debian itself.
    options = ["--profile=debian", "--fail-on=error,warning", "--suppress-tags=initial-upload-closes-no-bugs"]
    run("lintian", "--allow-root", "--tag-display-limit=0", *options, package)


def test_identity(package: Path) -> None:
    fields = run("dpkg-deb", "--show", "--showformat=${Package} ${Version} ${Conflicts}", package)
    assert fields == f"nodenomad {VERSION}-1 nomad"


def test_install_upgrade_remove_and_purge(root: Path, network: Network) -> None:
    host = network.add_host("db1", root=root)
    # Pretend that systemd runs, and that the node is active.
    (root / "run/systemd/system").mkdir(parents=True)
    for program in ("bin/systemctl", "lib/systemd/systemd-sysctl"):
        (root / program).write_text('#!/bin/sh\necho "${0##*/} $*" >>/calls\n')
    calls = root / "calls"

    shell(host, "dpkg --install /package.deb")
    assert shell(host, "nomad --version") == f"nomad {VERSION}"
    assert shell(host, f"stat --format='%U:%G %a' {SETTINGS}") == "root:nodenomad 640"
    assert shell(host, "getent passwd nodenomad").endswith(":/var/lib/nodenomad:/usr/sbin/nologin")
    assert shell(host, "dpkg --verify nodenomad") == ""
    assert "systemd-sysctl" in calls.read_text()
    assert not list((root / "etc/systemd").rglob("nodenomad.service"))

    shell(host, f"echo 'zone = \"a\"' >>{SETTINGS}; echo secret >/etc/nodenomad/secret")
    shell(host, "install -d -o nodenomad /var/lib/nodenomad; echo data >/var/lib/nodenomad/file")
    enabled = root / "etc/systemd/system/multi-user.target.wants/nodenomad.service"
    enabled.symlink_to(UNIT)
    # dpkg runs the same steps for a reinstallation as for an upgrade.
    assert "on one node at a time" in shell(host, "dpkg --install /package.deb")
    assert shell(host, f"tail -n 1 {SETTINGS}; stat --format='%G %a' {SETTINGS}") == 'zone = "a"\nnodenomad 640'
    assert not re.search("start|stop|enable", calls.read_text())
    assert enabled.is_symlink()

    shell(host, "dpkg --remove nodenomad")
    assert "stop nodenomad.service" in calls.read_text()
    shell(host, f"test ! -e /usr/bin/nomad; test -e {SETTINGS}")

    shell(host, f"dpkg --purge nodenomad; test ! -e {SETTINGS}")
    assert shell(host, "cat /etc/nodenomad/secret /var/lib/nodenomad/file") == "secret\ndata"
    assert shell(host, "stat --format=%U /var/lib/nodenomad") == "nodenomad"
    assert "nodenomad" not in shell(host, "dpkg-statoverride --list || true")
    assert not enabled.is_symlink()


def test_systemd_accepts_the_installed_unit(root: Path, network: Network) -> None:
    host = network.add_host("db1", root=root)
    shell(host, "dpkg --install /package.deb")
    # An unknown setting is only a warning, so the output must be empty too.
    assert shell(host, f"systemd-analyze verify --man=no {UNIT} 2>&1") == ""
    shell(host, f"systemd-analyze security --offline=true --threshold=30 {UNIT}")


def test_every_commented_setting_is_valid(executable: Path, network: Network, tmp_path: Path) -> None:
    text = re.sub(r"(?m)^#(?=[a-z-]+ = )", "", (DEPLOY / "debian/nomad.toml").read_text())
    (tmp_path / "nomad.toml").write_text(text)
    # The weight is checked after the file has been read, and before anything is opened.
    line: list[str | Path] = [executable, "serve", "--config", tmp_path / "nomad.toml", "--weight=0"]
    assert "invalid node weight 0" in network.add_host("db1").run(line, check=False).stderr


def test_the_guide_forms_a_cluster_that_notifies_systemd(root: Path, network: Network, tmp_path: Path) -> None:
    guide = re.search(r"```toml\n(.*?)```", (ROOT / "docs/deploy/debian.md").read_text(), re.DOTALL)
    assert guide is not None
    hosts = [network.add_host(f"db{n}", f"db{n}.example.com", root=root) for n in (1, 2, 3)]
    shell(hosts[0], "dpkg --install /package.deb; nomad token secret >/secret")
    shell(hosts[0], "install -m 640 -g nodenomad /secret /etc/nodenomad/secret")
    unit = dict(re.findall(r"(?m)^(\w+)=(.*)$", (root / UNIT[1:]).read_text()))
    user = shell(hosts[0], f"echo $(id -u {unit['User']}):$(id -g {unit['User']})")
    state = f"/var/lib/{unit['StateDirectory']}"

    nodes, notifications = [], []
    for host in hosts:
        settings, data = tmp_path / f"{host.name}.toml", tmp_path / host.name
        settings.write_text(guide[1].replace('advertise = "db1', f'advertise = "{host.name}'))
        data.mkdir()
        host.mount(settings, SETTINGS)
        host.mount(data, state)
        shell(host, f"chown {user} {state}; chmod {unit['StateDirectoryMode']} {state}")
        with host.entered():
            systemd = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        systemd.bind(str(root / "run" / host.name))
        systemd.settimeout(TIMEOUT)
        (root / "run" / host.name).chmod(0o777)
        notifications.append(systemd)
        env = {"NOTIFY_SOCKET": f"/run/{host.name}", "HOME": state, "NODENOMAD_MEMORY": "1GiB"}
        nodes.append(host.start(unit["ExecStart"].split(), env=env, user=user))

    for host, node in zip(hosts, nodes, strict=True):
        node.wait_until(lambda: host.http_status(host.name, 7300, "/readyz") == 200, "the node is ready")  # noqa: B023
    for systemd in notifications:
        with systemd:
            while b"READY=1" not in systemd.recv(4096).splitlines():
                pass
    shell(hosts[2], "nomad health")
    shell(hosts[0], f"cat {state}/admin.toml >/admin.toml")
    shell(hosts[1], "nomad context add prod --from /admin.toml; nomad -c prod kv put /greeting hello")
    assert shell(hosts[2], "nomad -c prod kv get /greeting") == "hello"
    for node in nodes:
        node.terminate()
    assert [node.wait() for node in nodes] == [0, 0, 0]
