// Shared by the Node.js test programs: the gateway addresses, the credentials, and the start and stop signals.
import { readFileSync } from "node:fs";

function parse(gateway) {
  const colon = gateway.lastIndexOf(":");
  return { host: gateway.slice(0, colon), port: Number(gateway.slice(colon + 1)) };
}

export const gateways = process.env.GATEWAYS.split(",").map(parse);
export const doomed = parse(process.env.DOOMED);
const { CA, NAME, PASSWORD } = process.env;
export const ca = CA && readFileSync(CA);
export const user = CA ? { username: NAME, password: PASSWORD } : {};

let stopping = false;
export const shouldStop = () => stopping;

// Tells the test runner that the workload has started, so that the runner can kill a node.
export function begin() {
  console.log("ready");
  process.stdin.resume();
  process.stdin.on("end", () => (stopping = true));
}

export function check(condition, message) {
  if (!condition) throw new Error(message);
}

// An unhandled promise rejection also fails the test.
process.on("unhandledRejection", (error) => {
  console.error(error);
  process.exit(1);
});

export const pause = (ms) => new Promise((resolve) => setTimeout(resolve, ms));
