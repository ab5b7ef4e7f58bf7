"""Uses the API and the console through nginx and Caddy, which serve them under `/db/`."""

import base64
import json
import random
import re
from collections.abc import Iterator
from http.client import HTTPResponse
from typing import Any
from urllib.parse import urlencode, urljoin, urlsplit

import pytest

from cluster import Cluster
from launcher import wait_until
from proxies import PROXIES, run_proxy
from web import Client

SEED = 59
RANDOM_KEYS = 100
PASSWORD = "correct horse battery staple"
# Parts of keys that proxies decode, merge, resolve or cut off in a path.
TEXT_PARTS = ["/", "//", "..", "/../", "/./", "%", "%2F", "%25", "%00", "#", "+", " ", "?", "&", "=", ";", "\\", "a"]
TEXT_PARTS += ["\0", "\r\n", "\u00e9", "e\u0301", "\u65e5\u672c", "\U0001f42b", "\ufeff"]
PARTS = [*(part.encode() for part in TEXT_PARTS), b"\xff", b"\xc3", b"\xfb\xef\xbe"]
# The node sends an event every 15 s, which must not be what flushes a proxy's buffer.
EVENT_TIMEOUT = 12


@pytest.fixture(scope="module", params=PROXIES)
def name(request: pytest.FixtureRequest) -> str:
    """The name of the proxy, which is also the prefix of its keys."""
    return str(request.param)


@pytest.fixture(scope="module")
def proxy(name: str, cluster: Cluster, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Client]:
    with run_proxy(name, tmp_path_factory.mktemp(name), cluster.address) as client:
        yield client


@pytest.fixture(scope="module")
def admin(proxy: Client, cluster: Cluster) -> Client:
    token = cluster.command("user", "token", "admin", "--output=raw")
    return proxy.with_headers({"Authorization": f"Bearer {token}"})


def key_url(key: bytes) -> str:
    try:
        return "/db/v1/kv?" + urlencode({"key": key.decode()})
    except UnicodeDecodeError:
        return "/db/v1/kv?" + urlencode({"key_b64": base64.b64encode(key)})


def next_event(stream: HTTPResponse) -> tuple[str, Any]:
    fields: dict[str, str] = {}
    while line := stream.readline().decode().rstrip("\n"):
        field, _, value = line.partition(": ")
        fields[field] = value
    return fields["event"], json.loads(fields["data"])


def test_keys_and_values_arrive_unchanged(name: str, admin: Client, cluster: Cluster) -> None:
    generator, prefix = random.Random(SEED), f"/{name}/keys/"
    mixed = [b"".join(generator.choices(PARTS, k=generator.randint(2, 6))) for _ in range(RANDOM_KEYS)]
    rows = {prefix.encode() + suffix: generator.randbytes(generator.randrange(40)) for suffix in PARTS + mixed}
    for key, value in rows.items():
        assert admin.request("PUT", key_url(key), value).status == 200, key
        assert admin.request("GET", key_url(key)).body == value, key
    assert cluster.rows(prefix) == rows


def test_a_body_above_the_default_limit_of_nginx_arrives(name: str, admin: Client, cluster: Cluster) -> None:
    rows = {f"/{name}/large/{number}": "x" * 100_000 for number in range(12)}
    body = "\n".join(json.dumps({"key": key, "value": value}) for key, value in rows.items())
    assert admin.request("POST", "/db/v1/batch", body.encode()).json()["operations"] == len(rows)
    assert cluster.rows(f"/{name}/large/") == {key.encode(): value.encode() for key, value in rows.items()}


def test_events_are_not_buffered(name: str, admin: Client) -> None:
    browser = admin.with_headers({"Accept": "text/event-stream", "Accept-Encoding": "gzip"})
    with browser.stream("GET", f"/db/v1/changes?prefix=/{name}/events/", timeout=EVENT_TIMEOUT) as stream:
        assert stream.status == 200
        assert next_event(stream)[0] == "settled"
        # Each write waits for the event of the previous one, so no later data can push an event through.
        for number in range(3):
            key = f"/{name}/events/{number}"
            written = admin.request("PUT", key_url(key.encode()), b"x").json()["ts"]
            while (event := next_event(stream))[0] == "settled":
                assert int(event[1]["ts"]) < int(written), "the stream has skipped the write"
            assert (event[0], event[1]["ts"], event[1]["changes"][0]["key"]) == ("changes", written, key)


def test_a_weakened_etag_is_a_valid_condition(name: str, admin: Client, cluster: Cluster) -> None:
    key = f"/{name}/etag"
    url = key_url(key.encode())
    admin.request("PUT", url, b"first " * 1000).json()
    gzip = {"Accept-Encoding": "gzip"}
    etag = admin.with_headers(gzip).request("GET", url).headers["ETag"]
    # A proxy that compresses a response marks its tag as weak.
    weak = "W/" + etag.removeprefix("W/")
    assert admin.with_headers({**gzip, "If-None-Match": weak}).request("GET", url).status == 304
    conditional = admin.with_headers({"If-Match": weak})
    conditional.request("PUT", url, b"second").json()
    assert conditional.request("PUT", url, b"third").json(412)["current"]["value"] == "second"
    assert cluster.rows(key) == {key.encode(): b"second"}


def test_a_login_sets_a_working_cookie(name: str, proxy: Client, cluster: Cluster) -> None:
    cluster.command("user", "add", name, "--role=writer")
    cluster.command("user", "password", name, stdin=PASSWORD)
    browser = proxy.with_headers({"Origin": f"http://{proxy.headers['Host']}"})
    body = json.dumps({"user": name, "password": PASSWORD}).encode()
    wait_until("the password at the gateway", lambda: cluster.http.request("POST", "/v1/session", body).status == 200)
    login = browser.request("POST", "/db/v1/session", body)
    assert login.json()["user"] == name
    cookie, *attributes = login.headers["Set-Cookie"].split("; ")
    # A browser must send the cookie to this proxy, which does not use TLS.
    assert {"Path=/", "Path=/db/"} & set(attributes)
    assert "Secure" not in attributes
    browser = browser.with_headers({"Cookie": cookie})
    whoami = browser.request("GET", "/db/v1/whoami").json()
    assert (whoami["user"], whoami["via"]) == (name, "cookie")
    key = f"/{name}/cookie"
    browser.request("PUT", key_url(key.encode()), b"own").json()
    foreign = browser.with_headers({"Origin": "http://other.example"})
    assert foreign.request("PUT", key_url(key.encode()), b"foreign").json(403)["code"] == "forbidden"
    assert cluster.rows(key) == {key.encode(): b"own"}


def test_a_proxied_request_is_not_a_guest(proxy: Client, cluster: Cluster) -> None:
    assert cluster.http.request("GET", "/v1/whoami").json()["via"] == "guest"
    for headers in ({}, {"Host": "localhost"}, {"X-Forwarded-For": "127.0.0.1"}, {"X-Forwarded-For": ""}):
        assert proxy.with_headers(headers).request("GET", "/db/v1/whoami").json(401)["code"] == "unauthenticated"


def links(url: str, text: str) -> set[str]:
    """The URLs that a browser loads because of this page, module or style sheet."""
    if url.endswith(".js"):
        pattern = r"""\b(?:from|import) ?\(?['"](\.{0,2}/[^'"]+\.js)['"]"""
    elif url.endswith(".css"):
        pattern = r"""url\(['"]?([^'")#]+)"""
    else:
        pattern = r'<(?:link|script|img)\b[^>]* (?:href|src)="([^"]+)"'
    found = {urljoin(url, link) for link in re.findall(pattern, text)}
    # boot.js imports the module that its element names.
    booted = re.findall(r'src="([^"]+)" data-main="([^"]+)"', text)
    return found | {urljoin(urljoin(url, script), main) for script, main in booted}


@pytest.mark.parametrize(("page", "main"), [("/db/", "app.js"), ("/db/docs", "docs.js")])
def test_a_page_and_all_its_assets_load(proxy: Client, page: str, main: str) -> None:
    types = {"js": "text/javascript", "css": "text/css", "svg": "image/svg+xml"}
    pending, loaded = {page}, set[str]()
    while pending:
        url = pending.pop()
        assert url.startswith("/db/")
        response = proxy.request("GET", url)
        assert response.status == 200, url
        assert response.headers.get_content_type() == types.get(url.rpartition(".")[2], "text/html"), url
        loaded.add(url)
        pending |= links(url, response.body.decode()) - loaded
    assert {main, "preact.js", "style.css"} <= {url.rpartition("/")[2] for url in loaded}


def test_the_address_without_a_slash_leads_to_the_console(proxy: Client) -> None:
    response = proxy.request("GET", "/db")
    assert response.status in (301, 302, 308)
    assert urlsplit(response.headers["Location"]).path == "/db/"


def test_an_asset_of_another_release_is_not_found(proxy: Client) -> None:
    (release,) = set(re.findall(r'"assets/(\w+)/', proxy.request("GET", "/db/").body.decode()))
    browser = proxy.with_headers({"Accept": "text/html,*/*"})
    assert browser.request("GET", f"/db/assets/{release}/app.js").status == 200
    for url in (f"/db/assets/{'0' * len(release)}/app.js", f"/db/assets/{release}/removed.js"):
        response = browser.request("GET", url)
        assert response.json(404)["code"] == "not_found"
        # A cache must not reuse the refusal, because the next node may run that release.
        assert {"no-cache", "no-store"} & set(response.headers["Cache-Control"].split(", "))
