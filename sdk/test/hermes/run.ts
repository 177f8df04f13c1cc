/** Run program.ts under Hermes, after React Native's Babel preset. `make phone` installs both in the example app. */

import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { mkdirSync, readdirSync, readFileSync, writeFileSync } from "node:fs";
import { createRequire } from "node:module";
import { resolve } from "node:path";

import { buildSync } from "esbuild";

import { checkSeal } from "../open-seal.js";
import type { Findings } from "./program.js";

const APP = resolve("../examples/phone_app");
const BINARY_FOLDER = process.platform === "darwin" ? "osx-bin" : "linux64-bin";

function bundleProgram(): string {
  const names = readdirSync("vectors").filter((name) => name.endsWith(".json"));
  const files = Object.fromEntries(names.map((name) => [name, readFileSync(`vectors/${name}`, "utf8")]));

  const { outputFiles } = buildSync({
    entryPoints: ["test/hermes/program.ts"],
    inject: ["test/hermes/globals.ts"],
    alias: { "expo-crypto": "./test/hermes/expo-crypto.ts", "node:assert/strict": "./test/hermes/assert.ts" },
    define: { VECTOR_FILES: JSON.stringify(files) },
    target: "es2020",
    bundle: true,
    write: false,
  });
  return outputFiles[0].text;
}

function applyPreset(source: string): string {
  const requireFromApp = createRequire(`${APP}/package.json`);
  const babel = requireFromApp("@babel/core") as { transformSync(source: string, options: object): { code: string } };

  const settings = { unstable_transformProfile: "hermes-stable", enableBabelRuntime: false, dev: false };
  const presets = [["module:@react-native/babel-preset", settings]];
  return babel.transformSync(source, { cwd: APP, filename: "program.js", presets, compact: false }).code;
}

const script = `${APP}/dist/vectors.js`;
mkdirSync(`${APP}/dist`, { recursive: true });
writeFileSync(script, applyPreset(bundleProgram()));

const hermes = `${APP}/node_modules/hermes-engine-cli/${BINARY_FOLDER}/hermes`;
const output = execFileSync(hermes, ["-O", "-w", script], { encoding: "utf8" });
const { passed, failures, seals, costs } = JSON.parse(output) as Findings;

assert.deepEqual(failures, []);
assert.ok(seals.length > 0, "Hermes has sealed no report");
for (const seal of seals) {
  await checkSeal(seal);
}

console.log([`Hermes passed ${passed.length} tests of the golden vectors and of large reports`, ...costs].join("\n"));
