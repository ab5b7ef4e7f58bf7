"""What the programs in Python share: where the doors are, and until when they work."""

import os
import sys
import threading
from urllib.parse import quote

DOORS = [door.rsplit(":", 1) for door in os.environ["DOORS"].split(",")]
HOST, PORT = DOORS[0][0], int(DOORS[0][1])
NAME, PASSWORD, CA = os.environ.get("NAME"), os.environ.get("PASSWORD"), os.environ.get("CA")

_over = threading.Event()


def begin():
    """It works: whoever has started it may begin to disturb."""
    print("ready", flush=True)

    def wait():
        sys.stdin.read()
        _over.set()

    threading.Thread(target=wait, daemon=True).start()


def is_over():
    return _over.is_set()


def tls():
    """Options of redis-py for a connection as a user, with TLS; none against a Redis without."""
    if not CA:
        return {}
    return {"ssl": True, "ssl_ca_certs": CA, "username": NAME, "password": PASSWORD}


def url(door: list[str], database: int) -> str:
    """The same as an address."""
    host, port = door
    if not CA:
        return f"redis://{host}:{port}/{database}"
    return f"rediss://{NAME}:{quote(PASSWORD or '')}@{host}:{port}/{database}?ssl_cert_reqs=required&ssl_ca_certs={CA}"
