// SQL queries. The order of the rows can differ between runs, so a stream is retried only before its first row.

import { randomUUID } from "node:crypto";

import { toTimestamp } from "./data.js";
import { UnavailableError } from "./errors.js";
import { type CallOptions, checkOptions } from "./options.js";
import type { Retrier } from "./retry.js";

/** A JSON value. An integer that a `number` cannot hold exactly is a `bigint`, and such a fraction is a string. */
export type Json = null | boolean | number | bigint | string | Json[] | { [field: string]: Json };

/** A probable mistake in a query, such as a field that no row has. It does not change the rows. */
export interface QueryWarning {
  /** `unknown_field`, `type_mismatch`, `never_true` or `empty_prefix`. Later releases can add kinds. */
  kind: string;
  /** What was found. The wording can change between releases. */
  message: string;
  /** What to write instead. Can be empty. */
  hint: string;
}

export interface QueryOptions extends CallOptions {
  /** The value of each `$name` in the statement. */
  parameters?: Record<string, Json> | undefined;
  /** Reads the state at this timestamp. The default is a fresh snapshot. */
  at?: bigint | undefined;
  /** The query fails if the shards read more rows. */
  maxRowsRead?: number | undefined;
  /** Receives each warning after the last row. A query that fails, or whose loop ends early, reports none. */
  onWarning?: ((warning: QueryWarning) => void) | undefined;
  /** A query that has a warning fails with the code `invalid` after its rows. */
  strict?: boolean | undefined;
}

export function encode(value: Json): string {
  if (typeof value === "bigint") return String(value);
  if (Array.isArray(value)) return `[${value.map(encode).join()}]`;
  if (value !== null && typeof value === "object" && Object.prototype.toString.call(value) === "[object Object]") {
    const fields = Object.entries(value).map(([name, field]) => `${JSON.stringify(name)}:${encode(field)}`);
    return `{${fields.join()}}`;
  }
  if (value === null || typeof value === "string" || typeof value === "boolean" || Number.isFinite(value)) {
    return JSON.stringify(value);
  }
  throw new TypeError("a parameter must be a JSON value or a bigint");
}

/** Whether the nearest `number` has the same significant digits as the text. */
function fitsNumber(text: string): boolean {
  const significant = (number: string) => number.replace(/e.*|\D/gi, "").replace(/^0+|0+$/g, "");
  const digits = significant(text);
  const nearest = Number(text);
  if (digits === significant(String(nearest))) return true;
  return digits.length <= 100 && digits === significant(nearest.toPrecision(digits.length));
}

/** `JSON.parse` would round large integers, so they are first replaced by objects that no stored value can imitate. */
function decode(row: string): Json[] {
  if (!/[\d.]{16}/.test(row)) return JSON.parse(row) as Json[];
  const mark = randomUUID();
  const marked = row.replace(/"[^"\\]*(?:\\.[^"\\]*)*"|-?\d[\d.eE+-]*/g, (token) => {
    if (/^-?\d+$/.test(token)) return Number.isSafeInteger(Number(token)) ? token : `{"${mark}":"${token}"}`;
    return token.startsWith('"') || fitsNumber(token) ? token : `"${token}"`;
  });
  return JSON.parse(marked, (_name, value: Json) => {
    const digits = value !== null && typeof value === "object" && !Array.isArray(value) ? value[mark] : undefined;
    return typeof digits === "string" ? BigInt(digits) : value;
  }) as Json[];
}

export async function* runQuery(
  retrier: Retrier,
  query: string,
  options: QueryOptions,
  graph = "",
): AsyncGenerator<Record<string, Json>, void> {
  checkOptions("query", options, "parameters", "at", "maxRowsRead", "onWarning", "strict");
  const { parameters = {}, maxRowsRead, onWarning, strict = false } = options;
  const at = toTimestamp("at", options.at);
  if (maxRowsRead !== undefined && !(Number.isSafeInteger(maxRowsRead) && maxRowsRead > 0)) {
    throw new RangeError(`maxRowsRead must be an integer of at least 1, but is ${maxRowsRead}`);
  }
  const parametersJson = encode(parameters);
  const message = { query, parametersJson, at, maxRowsRead: BigInt(maxRowsRead ?? 0), graph, strict };
  let warnings: QueryWarning[] = [];
  let columns: string[] = [];
  let hasRows = false;
  const request = () => {
    if (hasRows) throw new UnavailableError("the query was interrupted after some of its rows; run it again");
    return message;
  };
  for await (const batch of retrier.stream("query", { request, quietMs: 0, endless: false }, options)) {
    if (batch.columns.length > 0) columns = batch.columns;
    warnings = batch.warnings;
    for (const row of batch.rowsJson) {
      options.signal?.throwIfAborted();
      hasRows = true;
      const values = decode(row);
      yield Object.fromEntries(columns.map((name, index) => [name, values[index] ?? null]));
    }
  }
  // Reporting them only now keeps a retry from repeating them.
  for (const warning of warnings) onWarning?.(warning);
}
