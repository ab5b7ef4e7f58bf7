// The RPCs that the client uses, and the features that their requests need from a node.

import { CollectionsService } from "./generated/nomad/v1/collections.js";
import { CoordinationService } from "./generated/nomad/v1/coordination.js";
import { KvService, type Operation } from "./generated/nomad/v1/kv.js";
import { PubSubService } from "./generated/nomad/v1/pubsub.js";

export const RPCS = { ...KvService, ...CollectionsService, ...CoordinationService, ...PubSubService };

/** The name of an RPC of the package `nomad.v1`, with its first letter in lower case. */
export type Method = keyof typeof RPCS;
export type Request<M extends Method> = Parameters<(typeof RPCS)[M]["requestSerialize"]>[0];
export type Response<M extends Method> = ReturnType<(typeof RPCS)[M]["responseDeserialize"]>;

export type SingleKeyMethod = "get" | "put" | "delete" | "incr";

export function isSingleKey(method: Method): method is SingleKeyMethod {
  return method === "get" || method === "put" || method === "delete" || method === "incr";
}

/** The feature without which a node would ignore a field of the request. See `GatewaysResponse` in kv.proto. */
export function requiredFeature<M extends Method>(method: M, request: Request<M>): string | undefined {
  const fields = request as { skipRenewal?: boolean; ttlMs?: bigint; then?: Operation[]; otherwise?: Operation[] };
  const hasTtl = (operation: Operation): boolean => Boolean(operation.incr?.ttlMs);
  if (fields.skipRenewal) return "skip_renewal";
  if ((method === "incr" && fields.ttlMs) || fields.then?.some(hasTtl) || fields.otherwise?.some(hasTtl)) {
    return "incr_ttl";
  }
  return undefined;
}
