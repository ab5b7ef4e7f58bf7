// The context: where the cluster's gateways are, and how to authenticate to them.

import { readFile } from "node:fs/promises";
import { BlockList, isIP } from "node:net";
import { homedir } from "node:os";
import { basename, isAbsolute, join } from "node:path";

import { parse, TomlError } from "smol-toml";

import { ContextError } from "./errors.js";

/** The contents of a file from `nomad context export --sdk`. */
export interface Context {
  /** The HTTP addresses of one or more nodes, each as `HOST:PORT`. */
  gateways: readonly string[];
  /** Enables TLS, and trusts only this CA certificate in PEM format. */
  gatewayCa?: string | undefined;
  /** Enables TLS, and trusts the root certificates of Node.js unless `gatewayCa` is set. */
  tls?: boolean | undefined;
  /** A user token. Without TLS, it is sent only to loopback addresses. */
  token?: string | undefined;
  /** The cluster runs with `--insecure`, and needs no token. */
  insecure?: boolean | undefined;
}

const EXPORT = "nomad context export --sdk";
const LOOPBACK = new BlockList();
LOOPBACK.addSubnet("127.0.0.0", 8);
LOOPBACK.addAddress("::1", "ipv6");

/** The file that `NODENOMAD_CONTEXT` selects. As for `nomad`, it has a path or the name of a stored context. */
export function defaultContextPath(): string {
  const { NODENOMAD_CONTEXT: name, XDG_CONFIG_HOME: configHome = "" } = process.env;
  if (!name) throw new ContextError("no context was given, and NODENOMAD_CONTEXT is not set", { hint: EXPORT });
  if (basename(name) !== name || name.endsWith(".toml")) return name;
  return join(
    isAbsolute(configHome) ? configHome : join(homedir(), ".config"),
    "nodenomad",
    "contexts",
    `${name}.toml`,
  );
}

/** Reads and validates a context file. */
export async function readContext(path: string | URL): Promise<Context> {
  let text: string;
  try {
    text = new TextDecoder("utf-8", { fatal: true }).decode(await readFile(path));
  } catch (cause) {
    throw new ContextError(`cannot read the context file ${path.toString()}`, { cause, hint: EXPORT });
  }
  return parseContext(text);
}

/** Parses and validates the text of a context file. */
export function parseContext(text: string): Context {
  let table: Record<string, unknown>;
  try {
    const fields = Object.entries(parse(text.replace(/^\uFEFF/, "")));
    table = Object.fromEntries(fields.map(([name, value]) => [name.toLowerCase(), value]));
  } catch (error) {
    // The parser's message quotes the file, which contains the token.
    throw invalid(`is not valid TOML${error instanceof TomlError ? ` in line ${error.line}` : ""}`);
  }
  const field = <T>(name: string, expected: string, is: (value: unknown) => value is T): T | undefined => {
    const value = table[name];
    if (value === undefined || is(value)) return value;
    throw invalid(`has a value for \`${name}\` that is not ${expected}`);
  };
  const isString = (value: unknown) => typeof value === "string";
  const isBoolean = (value: unknown) => typeof value === "boolean";
  const isList = (value: unknown): value is string[] => Array.isArray(value) && value.every(isString);
  const context = {
    gateways: field("gateways", "a list of strings", isList) ?? [],
    gatewayCa: field("gateway-ca", "a string", isString),
    tls: field("tls", "a boolean", isBoolean),
    token: field("token", "a string", isString),
    insecure: field("insecure", "a boolean", isBoolean),
  };
  validateContext(context);
  return context;
}

export function validateContext(context: Context): void {
  if (context.gateways.length === 0) throw invalid("lists no gateways");
  if (context.token === undefined && !context.insecure) throw invalid("has no token");
  if (context.token !== undefined && !/^[!-~]+$/.test(context.token)) throw invalid("has a malformed token");
  if (context.gatewayCa?.includes("BEGIN CERTIFICATE") === false) throw invalid("has a CA that is not in PEM format");
  for (const address of context.gateways) {
    if (hostOf(address) === undefined) throw invalid(`has the gateway ${address}, which is not HOST:PORT`);
    if (!allows(context, address)) throw invalid(`would send its token to ${address} without TLS`);
  }
}

export function usesTls(context: Context): boolean {
  return context.gatewayCa !== undefined || context.tls === true;
}

/** Whether the address is well formed, and a connection to it cannot expose the token. */
export function allows(context: Context, address: string): boolean {
  const host = hostOf(address);
  return host !== undefined && (usesTls(context) || context.token === undefined || isLoopback(host));
}

/** The host of `HOST:PORT`, without the brackets of an IPv6 address. */
export function hostOf(address: string): string | undefined {
  const match = /^(?:\[([\da-f:.]+)\]|([\w.-]+)):(\d{1,5})$/i.exec(address);
  const port = Number(match?.[3]);
  return port > 0 && port < 65536 ? (match?.[1] ?? match?.[2]) : undefined;
}

export function isLoopback(host: string): boolean {
  const version = isIP(host);
  return version === 0 ? host.toLowerCase() === "localhost" : LOOPBACK.check(host, version === 4 ? "ipv4" : "ipv6");
}

function invalid(problem: string): ContextError {
  return new ContextError(`the context ${problem}; create one with \`${EXPORT}\``, { hint: EXPORT });
}
