/** Check what can be checked without a phone: the SDK's calls of the native libraries, their linking, and the bundles. */

import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { cpSync, readFileSync, rmSync } from "node:fs";

const SDK = "../../sdk";
const env = { ...process.env, CI: "1", EXPO_OFFLINE: "1", EXPO_NO_TELEMETRY: "1" };

function run(script, ...options) {
  return execFileSync(process.execPath, [script, ...options], {
    env,
    encoding: "utf8",
    stdio: ["ignore", "pipe", "inherit"],
  });
}

rmSync("dist", { recursive: true, force: true });

// A copy of the SDK's source finds this app's libraries, and so their own types in place of the SDK's declarations.
cpSync(`${SDK}/src`, "dist/sdk", { recursive: true, filter: (path) => !path.endsWith(".d.ts") });
const compilerOptions = "--noEmit --strict --skipLibCheck --target es2023 --module preserve --jsx react-native".split(
  " ",
);
execFileSync(
  process.execPath,
  [
    `${SDK}/node_modules/typescript/bin/tsc`,
    ...compilerOptions,
    "dist/sdk/react-native/index.ts",
    "dist/sdk/react-native/globals.ts",
  ],
  { stdio: "inherit" },
);

for (const platform of ["android", "ios"]) {
  const linker = "node_modules/expo/bin/autolinking";
  const { dependencies } = JSON.parse(run(linker, "react-native-config", "--json", "--platform", platform));
  assert.ok(dependencies["onnxruntime-react-native"]?.platforms[platform], `ONNX Runtime is not linked on ${platform}`);
}

run("node_modules/expo/bin/cli", "export", "--output-dir", "dist/app", "--max-workers", "1");

const { fileMetadata } = JSON.parse(readFileSync("dist/app/metadata.json", "utf8"));
for (const platform of ["android", "ios"]) {
  const bundle = readFileSync(`dist/app/${fileMetadata[platform].bundle}`);
  assert.equal(bundle.readBigUInt64LE(), 0x1f1903c103bc1fc6n, "the bundle is not Hermes bytecode");
  assert.ok(bundle.includes("hansa.db"), "the bundle lacks the SDK's entry point for phones");
  console.log(`${platform}: ${bundle.length} bytes of Hermes bytecode`);
}
