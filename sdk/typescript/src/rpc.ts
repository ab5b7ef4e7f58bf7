// The RPCs that the client uses.

import { CollectionsService } from "./generated/nomad/v1/collections.js";
import { CoordinationService } from "./generated/nomad/v1/coordination.js";
import { KvService } from "./generated/nomad/v1/kv.js";
import { PubSubService } from "./generated/nomad/v1/pubsub.js";

export const RPCS = { ...KvService, ...CollectionsService, ...CoordinationService, ...PubSubService };

/** The name of an RPC of the package `nomad.v1`, with its first letter in lower case. */
export type Method = keyof typeof RPCS;
export type Request<M extends Method> = Parameters<(typeof RPCS)[M]["requestSerialize"]>[0];
export type Response<M extends Method> = ReturnType<(typeof RPCS)[M]["responseDeserialize"]>;
