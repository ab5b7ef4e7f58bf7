// Builds the package. `npm install PATH` runs this script without installing the compiler, so the script does that.

import { execSync } from "node:child_process";
import { existsSync } from "node:fs";

if (!existsSync("node_modules/typescript")) {
  execSync("npm ci --ignore-scripts --include=dev --global=false --prefix .", { stdio: ["ignore", 2, 2] });
}
execSync("npm run --silent --global=false --prefix . build", { stdio: ["ignore", 2, 2] });
