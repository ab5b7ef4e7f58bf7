"""Runs nginx and Caddy with the manual's examples. The configuration around them only isolates the process."""

import os
import socket
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import manual
from cluster import PUBLIC_HOST
from launcher import Server
from web import Client


def _example(language: str, upstream: str) -> str:
    (example,) = manual.code_blocks(manual.HTTP_PAGE, language)
    example = manual.with_port_of(upstream, example)
    assert upstream in example, "the example does not forward to the default address of a node"
    return example


def _nginx(directory: Path, port: int, upstream: str) -> list[str]:
    kinds = ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
    temporary_paths = " ".join(f"{kind}_temp_path {directory / kind};" for kind in kinds)
    (directory / "nginx.conf").write_text(f"""
daemon off;
master_process off;
pid {directory}/nginx.pid;
events {{}}
http {{
    access_log off;
    {temporary_paths}
    server {{
        listen 127.0.0.1:{port};
        {_example("nginx", upstream)}
    }}
}}
""")
    return ["nginx", "-e", "stderr", "-p", str(directory), "-c", str(directory / "nginx.conf")]


def _caddy(directory: Path, port: int, upstream: str) -> list[str]:
    (directory / "Caddyfile").write_text(f"""{{
    admin off
    auto_https off
}}
http://:{port} {{
    bind 127.0.0.1
    {_example("caddyfile", upstream)}
}}
""")
    return ["caddy", "run", "--config", str(directory / "Caddyfile")]


PROXIES = {"nginx": _nginx, "caddy": _caddy}


@contextmanager
def run_proxy(name: str, directory: Path, upstream: str) -> Iterator[Client]:
    """Yields a client without credentials, which addresses the proxy by its public name."""
    # Neither proxy can report a port that the kernel has chosen.
    with socket.create_server(("127.0.0.1", 0)) as reserved:
        port = reserved.getsockname()[1]

    def is_listening() -> bool:
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", port)) == 0

    environment = {"PATH": os.environ["PATH"], "HOME": str(directory)}
    with Server(PROXIES[name](directory, port, upstream), directory / "proxy.log", environment) as server:
        server.wait_until_ready(is_listening)
        yield Client(f"127.0.0.1:{port}", {"Host": f"{PUBLIC_HOST}:{port}"})
        server.check_running()
