// Property graphs: Cypher queries, and writes of single vertices and edges.

import { type Expiry, toTtl } from "./data.js";
import type * as wire from "./generated/nomad/v1/kv.js";
import { type CallOptions, checkOptions } from "./options.js";
import { checkProperties } from "./properties.js";
import { encode, type Json, type QueryOptions, runQuery } from "./query.js";
import type { Retrier } from "./retry.js";

export interface Vertex {
  id: string;
  label?: string | undefined;
  properties?: Record<string, Json> | undefined;
}

export interface EdgeId {
  from: string;
  type: string;
  to: string;
  /** Distinguishes edges with the same ends and type. The default is 0. */
  rank?: number | bigint | undefined;
}

export interface Edge extends EdgeId {
  properties?: Record<string, Json> | undefined;
}

export interface VertexDeletion {
  existed: boolean;
  /** The vertex is gone, but its edges occupy space and its ID cannot be used. Delete it again to continue. */
  pending: boolean;
}

/**
 * An existing graph. A graph write has no write ID, so it is not repeated once it is in doubt: the caller gets an
 * `UnknownOutcomeError`. Repeating the write is harmless, unless another client has changed the same vertex or edge.
 */
export class Graph {
  readonly #retrier: Retrier;
  readonly #prefix: string;

  /** Use `Client.graph` instead. */
  constructor(retrier: Retrier, prefix: string) {
    if (prefix === "") throw new RangeError("the prefix of a graph cannot be empty");
    this.#retrier = retrier;
    this.#prefix = prefix;
  }

  /** Like `Client.query`, for the Cypher subset. `maxRowsRead` limits the edges read. */
  query(cypher: string, options: QueryOptions = {}): AsyncGenerator<Record<string, Json>, void> {
    return runQuery(this.#retrier, cypher, options, this.#prefix);
  }

  /** Creates a vertex, or replaces its label and properties. The vertex keeps its edges. */
  async putVertex(vertex: Vertex, options: CallOptions = {}): Promise<void> {
    checkProperties("a vertex", vertex, ["id", "label", "properties"]);
    checkOptions("putVertex", options);
    const { id, label = "", properties = {} } = vertex;
    await this.#write({ putVertex: { id, label, propertiesJson: encode(properties) } }, options);
  }

  /** Creates an edge between existing vertices, or replaces its properties and expiry time. */
  async putEdge(edge: Edge, options: CallOptions & Expiry = {}): Promise<void> {
    checkOptions("putEdge", options, "ttlMs");
    const propertiesJson = encode(edge.properties ?? {});
    await this.#write({ putEdge: { id: toEdgeId(edge), propertiesJson, ttlMs: toTtl(options) } }, options);
  }

  /** Deletes a vertex and its edges. */
  async deleteVertex(id: string, options: CallOptions = {}): Promise<VertexDeletion> {
    checkOptions("deleteVertex", options);
    const { deleted, pending } = await this.#write({ deleteVertex: id }, options);
    return { existed: deleted, pending };
  }

  /** Deletes an edge, and returns whether it existed. */
  async deleteEdge(edge: EdgeId, options: CallOptions = {}): Promise<boolean> {
    checkOptions("deleteEdge", options);
    return (await this.#write({ deleteEdge: toEdgeId(edge) }, options)).deleted;
  }

  #write(change: Omit<wire.GraphWriteRequest, "graph">, options: CallOptions): Promise<wire.GraphWriteResponse> {
    return this.#retrier.writeOnce("graphWrite", { graph: this.#prefix, ...change }, this.#retrier.deadline(options));
  }
}

function toEdgeId(edge: Edge): wire.GraphEdgeId {
  checkProperties("an edge", edge, ["from", "type", "to", "rank", "properties"]);
  const { from, type, to, rank = 0 } = edge;
  if (typeof rank === "number" && !Number.isSafeInteger(rank)) {
    throw new RangeError(`rank must be a safe integer or a bigint, but is ${rank}`);
  }
  return { source: from, edgeType: type, target: to, rank: BigInt(rank) };
}
