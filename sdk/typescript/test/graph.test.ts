// Graph requests name their graph, and a write that is in doubt is not repeated.

import assert from "node:assert/strict";
import { test } from "node:test";

import { UnknownOutcomeError } from "../src/errors.js";
import { lost, refused, ScriptedCluster, unavailable } from "./scripted-cluster.js";

test("a graph write is repeated only if nothing changed", async () => {
  const cluster = new ScriptedCluster([refused, unavailable, {}, lost, { deleted: true, pending: true }]);
  const graph = cluster.client.graph("/g/");
  await graph.putEdge({ from: "a", type: "knows", to: "b", rank: 2, properties: { since: 2020 } }, { ttlMs: 1500 });
  await assert.rejects(graph.putVertex({ id: "a", label: "person" }), UnknownOutcomeError);
  assert.deepEqual(await graph.deleteVertex("a"), { existed: true, pending: true });
  const id = { source: "a", edgeType: "knows", target: "b", rank: 2n };
  const edge = { graph: "/g/", putEdge: { id, propertiesJson: '{"since":2020}', ttlMs: 1500n } };
  const vertex = { graph: "/g/", putVertex: { id: "a", label: "person", propertiesJson: "{}" } };
  assert.deepEqual(
    cluster.sent.map((sent) => sent.request),
    [edge, edge, edge, vertex, { graph: "/g/", deleteVertex: "a" }],
  );
});

test("a Cypher query names its graph", async () => {
  const cluster = new ScriptedCluster([[{ columns: ["n"], rowsJson: ["[1]"], warnings: [] }]]);
  assert.deepEqual((await cluster.client.graph("/g/").query("RETURN 1 AS n").next()).value, { n: 1 });
  const request = { graph: "/g/", query: "RETURN 1 AS n", parametersJson: "{}", at: 0n, maxRowsRead: 0n };
  assert.deepEqual(cluster.sent[0]?.request, { ...request, strict: false });
});
