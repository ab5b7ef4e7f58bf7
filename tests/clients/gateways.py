"""Shared by the Python test programs: the gateway addresses, the credentials, and the start and stop signals."""

import os
import sys
import threading
from urllib.parse import quote

GATEWAYS = [gateway.rsplit(":", 1) for gateway in os.environ["GATEWAYS"].split(",")]
HOST, PORT = GATEWAYS[0][0], int(GATEWAYS[0][1])
DOOMED = os.environ["DOOMED"].rsplit(":", 1)
NAME, PASSWORD, CA = os.environ.get("NAME"), os.environ.get("PASSWORD"), os.environ.get("CA")

_stop = threading.Event()


def begin():
    """Tells the test runner that the workload has started, so that the runner can kill a node."""
    print("ready", flush=True)

    def wait():
        sys.stdin.read()
        _stop.set()

    threading.Thread(target=wait, daemon=True).start()


def should_stop():
    return _stop.is_set()


def tls():
    """Returns the redis-py options for TLS and authentication, or no options for a Redis server without TLS."""
    if not CA:
        return {}
    return {"ssl": True, "ssl_ca_certs": CA, "username": NAME, "password": PASSWORD}


def url(gateway: list[str], database: int) -> str:
    """Returns the URL of a database on a gateway, with the same options as `tls`."""
    host, port = gateway
    if not CA:
        return f"redis://{host}:{port}/{database}"
    return f"rediss://{NAME}:{quote(PASSWORD or '')}@{host}:{port}/{database}?ssl_cert_reqs=required&ssl_ca_certs={CA}"
