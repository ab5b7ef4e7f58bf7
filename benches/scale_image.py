"""Saved data directories of three aged nodes, from which `scale.py --images` starts its clusters."""

import json
import os
import shutil
import time
from pathlib import Path

from local_cluster import Cluster
from scale_clients import finish
from scale_testbed import Testbed, configure

# After this many overwrites per key, the history has reached its limit, and compactions drop old versions.
OVERWRITES_PER_KEY = 1.5


def image_folder(bed: Testbed) -> Path:
    """A rebuilt executable of the same name uses the same image."""
    options = bed.options
    values = f"{options.value_bytes}B{'-half-random' if options.half_random else ''}"
    return Path(options.images / "-".join([Path(bed.nomad).name, f"{options.keys}x{values}", *options.set]))


def copy_file(source: str, target: str) -> None:
    if not source.endswith(".run"):
        shutil.copy2(source, target)
        return
    # A node never changes a run file. Its cached pages would count against the memory limit of an earlier node.
    os.link(source, target)
    with open(target, "rb") as file:
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def copy_nodes(source: Path, target: Path) -> None:
    for name in ["n1", "n2", "n3"]:
        shutil.copytree(source / name, target / name, copy_function=copy_file)
    os.sync()


def create_image(bed: Testbed) -> None:
    """Loads and overwrites the data without quotas."""
    cluster = bed.start_cluster()
    # Otherwise the history would expire while the image is stored. The size of the live data still limits it.
    configure(cluster, retention_ms="365d")
    bed.fill(cluster, bed.keys)
    with bed.without_quotas():
        clients = bed.start_load(cluster)
        bed.wait(3600, lambda: sum(client.operations for client in clients) >= OVERWRITES_PER_KEY * bed.keys.count)
        finish(clients)
        cluster.stop()
    folder = image_folder(bed)
    partial = folder.with_name(f"{folder.name}.{time.time_ns()}.partial")
    copy_nodes(cluster.folder, partial)
    (partial / "addresses.json").write_text(json.dumps(cluster.launcher.addresses))
    partial.rename(folder)
    bed.log(f"the image is in {folder}")


def start_from_image(bed: Testbed) -> Cluster:
    """The nodes keep their addresses, so only one copy of an image can run at a time."""
    folder, cluster = image_folder(bed), bed.new_cluster()
    copy_nodes(folder, cluster.folder)
    cluster.launcher.addresses = json.loads((folder / "addresses.json").read_text())
    bed.grow(cluster, 3)
    with bed.without_quotas():
        bed.wait_until_replicated(cluster)
    return cluster
