"""The scripts in `deploy/release`, apart from `build`, which takes as long as any optimized build."""

import json
import shutil
import subprocess
import tarfile
import zipfile
from pathlib import Path

import pytest

from artifacts import DEPLOY, ROOT, VERSION, run

RELEASE = DEPLOY / "release"


def test_archives_are_complete_and_reproducible(tmp_path: Path) -> None:
    # The script does not look into the executable, so a small one saves compressing the real one twice.
    executable = Path(shutil.copy("/bin/echo", tmp_path / "nomad"))
    for file in ("nomad.debug", "THIRD-PARTY-NOTICES"):
        (tmp_path / file).write_text(file)

    def build(folder: str) -> list[Path]:
        paths = run(RELEASE / "archive", executable, "x86_64-unknown-linux-musl", tmp_path / folder)
        return [Path(path) for path in paths.splitlines()]

    archive, debug = build("first")
    executable.touch()
    assert [path.read_bytes() for path in build("second")] == [archive.read_bytes(), debug.read_bytes()]

    name = f"nodenomad-{VERSION}-x86_64-unknown-linux-musl"
    assert (archive.name, debug.name) == (f"{name}.tar.gz", f"{name}-debug.tar.gz")
    run("tar", "--extract", "--file", archive, cwd=tmp_path)
    assert run(tmp_path / name / "nomad", "runs") == "runs"
    files = {str(path.relative_to(tmp_path / name)) for path in (tmp_path / name).rglob("*")}
    assert files >= {"LICENSE-MIT", "LICENSE-APACHE", "THIRD-PARTY-NOTICES", "nomad.toml", "systemd/nodenomad.service"}
    assert files >= {"man/nomad-serve.1", "completions/nomad.bash"}
    assert "nomad.debug" not in files
    with tarfile.open(debug) as contents:
        assert contents.getnames() == [name, f"{name}/nomad.debug"]


def test_all_versions_agree() -> None:
    run(RELEASE / "check-version", f"v{VERSION}")


@pytest.mark.parametrize(("tag", "errors"), [("v99.0.0", 6), (VERSION, 1), (f"v{VERSION}-rc.1", 1)])
def test_another_tag_is_refused(tag: str, errors: int) -> None:
    result = subprocess.run([RELEASE / "check-version", tag], capture_output=True, text=True)
    assert (result.returncode, result.stderr.count("error: ")) == (1, errors)


def test_the_chart_uses_the_released_image(tmp_path: Path) -> None:
    run(RELEASE / "chart", "registry.example/team/db", tmp_path)
    manifests = run("helm", "template", tmp_path / f"nodenomad-{VERSION}.tgz", "--set=existingSecret=secret")
    assert f"registry.example/team/db:{VERSION}" in manifests


def test_sdks_are_ready_to_publish(tmp_path: Path) -> None:
    run(RELEASE / "sdks", "example/db", tmp_path)

    assert (tmp_path / f"python/nodenomad-{VERSION}.tar.gz").is_file()
    with zipfile.ZipFile(tmp_path / f"python/nodenomad-{VERSION}-py3-none-any.whl") as wheel:
        assert {"nodenomad/py.typed", f"nodenomad-{VERSION}.dist-info/licenses/LICENSE-MIT"} <= set(wheel.namelist())

    run("tar", "--extract", "--file", f"npm/nodenomad-{VERSION}.tgz", cwd=tmp_path)
    manifest = json.loads((tmp_path / "package/package.json").read_text())
    assert manifest["repository"]["url"] == "git+https://github.com/example/db.git"
    for file in ("LICENSE-MIT", *(path for entry in manifest["exports"].values() for path in entry.values())):
        assert (tmp_path / "package" / file).is_file()

    assert run("go", "list", "-m", cwd=tmp_path / "go") == "github.com/example/db/sdk/go"
    readme = (tmp_path / "go/README.md").read_text()
    assert f"go get github.com/example/db/sdk/go@v{VERSION}\n" in readme
    assert "placeholder" not in readme


def test_notices_cover_the_libraries_of_the_executable_only(tmp_path: Path) -> None:
    def crate(name: str, *uses: tuple[str, str | None]) -> dict[str, object]:
        (tmp_path / name).mkdir()
        edges = [{"pkg": used, "dep_kinds": [{"kind": kind}]} for used, kind in uses]
        facts = {"id": name, "name": name, "version": "1.0.0", "license": "MIT", "deps": edges}
        return facts | {"source": None if name == "root" else "registry", "manifest_path": f"{tmp_path}/{name}/toml"}

    crates = [crate("root", ("sys", None), ("tests", "dev")), crate("sys", ("src", "build"), ("bare", None))]
    crates += [crate("src"), crate("bare"), crate("tests")]
    for file in ("root/LICENSE", "sys/LICENSE_A2", "src/vendor/COPYING", "tests/LICENSE"):
        (tmp_path / file).parent.mkdir(exist_ok=True)
        (tmp_path / file).write_text(f"text of {file}")
    cargo = tmp_path / "cargo"
    cargo.write_text(
        f"#!/bin/sh\necho '{json.dumps({'packages': crates, 'resolve': {'root': 'root', 'nodes': crates}})}'"
    )
    cargo.chmod(0o755)

    text = run(RELEASE / "notices.py", "aarch64-apple-darwin", env={"CARGO": str(cargo)}, cwd=ROOT)
    included = [line for line in text.splitlines() if line.startswith("text of")]
    assert included == ["text of sys/LICENSE_A2", "text of src/vendor/COPYING"]
    assert "bare 1.0.0\n\nLicensed under MIT." in text
