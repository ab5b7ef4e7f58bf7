// Parsing and validating context files.

import assert from "node:assert/strict";
import { test } from "node:test";

import { ContextError, parseContext } from "../src/index.js";

test("a context may have the CLI's other keys", () => {
  const context = parseContext(`name = "prod"
endpoints = ["db.example:7100"]
gateways = ["db.example:7300"]
token = "nnt1secret"
gateway-ca = """
-----BEGIN CERTIFICATE-----
"""`);
  assert.deepEqual(context.gateways, ["db.example:7300"]);
  assert.equal(context.gatewayCa, "-----BEGIN CERTIFICATE-----\n");
  assert.equal(context.token, "nnt1secret");
});

test("a token needs TLS or a loopback address", () => {
  const parse = (gateway: string, rest: string) => parseContext(`gateways = ["${gateway}"]\n${rest}`).gateways;
  for (const gateway of ["localhost:1", "127.9.9.9:1", "[::1]:1"]) {
    assert.deepEqual(parse(gateway, `token = "t"`), [gateway]);
  }
  for (const gateway of ["192.0.2.1:1", "127.0.0.1.example:1", "[2001:db8::1]:1"]) {
    assert.throws(() => parse(gateway, `token = "t"`), /without TLS/);
    assert.deepEqual(parse(gateway, `token = "t"\ntls = true`), [gateway]);
    assert.deepEqual(parse(gateway, "insecure = true"), [gateway]);
  }
});

test("an unusable context names the export command, and does not reveal the token", () => {
  for (const text of [
    `endpoints = ["localhost:7100"]\ntoken = "secret"`,
    `gateways = ["localhost:1"]`,
    `gateways = ["localhost"]\ntoken = "secret"`,
    `gateways = "localhost:1"\ntoken = "secret"`,
    `gateways = ["localhost:1"]\ntoken = "secret\\n"`,
    `gateways = ["localhost:1"]\ntoken = "secret"\ngateway-ca = ""`,
    `token = "secret`,
  ]) {
    assert.throws(
      () => parseContext(text),
      (error) =>
        error instanceof ContextError && error.message.includes("export --sdk") && !error.message.includes("secret"),
    );
  }
});
