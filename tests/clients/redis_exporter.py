"""Tests Prometheus's redis_exporter: every scrape succeeds, and reports the server's statistics and the watched keys."""

import os
import socket
import subprocess
import tempfile
import time
from urllib.request import ProxyHandler, build_opener

import redis

from gateways import CA, GATEWAYS, HOST, NAME, PASSWORD, PORT, begin, should_stop, url

ALWAYS = ["redis_connected_clients", "redis_memory_used_bytes", "redis_uptime_in_seconds", "redis_commands_processed_total"]

with socket.socket() as probe:
    probe.bind(("127.0.0.1", 0))
    address = f"127.0.0.1:{probe.getsockname()[1]}"
http = build_opener(ProxyHandler({}))


def scrape():
    """Returns each sample's value by its name and labels."""
    lines = http.open(f"http://{address}/metrics", timeout=40).read().decode().splitlines()
    return {name: float(value) for name, value in (line.rsplit(" ", 1) for line in lines if not line.startswith("#"))}


client = redis.from_url(url(GATEWAYS[-1], 9))
client.flushdb()
command = [os.environ["REDIS_EXPORTER"], "-web.listen-address", address]
command += ["-redis.addr", f"{'rediss' if CA else 'redis'}://{HOST}:{PORT}"]
command += ["-check-single-keys", "db9=visits", "-check-keys", "db9=queue:*", "-count-keys", "db9=queue:*"]
if CA:
    command += ["-tls-ca-cert-file", CA, "-redis.user", NAME, "-redis.password", PASSWORD]
log = tempfile.TemporaryFile("w+")
exporter = subprocess.Popen(command, stdin=subprocess.DEVNULL, stderr=log)
try:
    while True:
        assert exporter.poll() is None, "the exporter has exited"
        try:
            scrape()
            break
        except OSError:
            time.sleep(0.1)
    begin()
    scrapes = 0
    while not should_stop() or not scrapes:
        scrapes += 1
        client.incr("visits")
        client.rpush("queue:mail", scrapes)
        samples = scrape()
        assert samples["redis_up"] == 1 and samples['redis_exporter_last_scrape_error{err=""}'] == 0
        assert all(samples[name] >= 0 for name in ALWAYS) and samples["redis_connected_clients"] >= 1
        assert samples['redis_key_value{db="db9",key="visits"}'] == scrapes
        assert samples['redis_key_size{db="db9",key="queue:mail"}'] == scrapes
        assert samples['redis_keys_count{db="db9",key="queue:*"}'] == 1
finally:
    exporter.terminate()
    exporter.wait()
    log.seek(0)
    errors = sorted({line.split(" ", 1)[1] for line in log if "level=error" in line})
    print("".join(errors), end="")
assert not errors, "the exporter has logged errors"
assert "redis_slowlog_length" in samples, "SLOWLOG is not reported"
print(f"{scrapes} scrapes of {len(samples)} samples")
