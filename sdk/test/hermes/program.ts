/** The program that Hermes runs: the golden vectors and two large reports, with the phone's cryptography. */

import assert from "node:assert/strict";

import { useCryptography } from "../../src/cryptography.js";
import { Pacer } from "../../src/pacing.js";
import { nativeCryptography } from "../../src/react-native/cryptography.js";
import { waitForNativeCall } from "../../src/react-native/event-loop.js";
import { defineVectorTests, type Seal } from "../golden-vectors.js";
import { digestReport, DIGESTS, makeLargeReport, PARAMETERS } from "../large-report.js";

/** What the program prints, as JSON. Node.js opens the seals, so that another implementation of HPKE judges them. */
export interface Findings {
  passed: string[];
  failures: string[];
  seals: Seal[];
  costs: string[];
}

/** Hermes cannot read files, so the bundler supplies their contents. */
declare const VECTOR_FILES: Record<string, string>;
declare function print(line: string): void;

const NEVER_ABORTED = { throwIfAborted: () => undefined } as unknown as AbortSignal;
const findings: Findings = { passed: [], failures: [], seals: [], costs: [] };

/** Check a large report's bytes, and note how long it took and how long it held the thread at a time. */
async function checkLargeReport(kind: keyof typeof DIGESTS): Promise<void> {
  const start = performance.now();
  let stretchStart = start;
  let longest = 0;

  async function endStretch(): Promise<void> {
    longest = Math.max(longest, performance.now() - stretchStart);
    await waitForNativeCall();
    stretchStart = performance.now();
  }

  const report = await makeLargeReport(kind, new Pacer(endStretch, NEVER_ABORTED));
  await endStretch();
  const seconds = ((performance.now() - start) / 1000).toFixed(1);
  findings.costs.push(`a ${kind} report of ${PARAMETERS} parameters: ${seconds} s, at most ${longest} ms at a time`);

  assert.equal(await digestReport(report), DIGESTS[kind]);
}

async function main(): Promise<void> {
  useCryptography(nativeCryptography);

  const checks = new Map<string, () => void | Promise<void>>();
  defineVectorTests({
    test: (name, check) => checks.set(name, check),
    readFile: (name) => VECTOR_FILES[name],
    checkSeal: (seal) => void findings.seals.push(seal),
    pacer: new Pacer(waitForNativeCall, NEVER_ABORTED),
  });
  checks.set("large report", () => checkLargeReport("masked"));
  checks.set("large report with a proof", () => checkLargeReport("proven"));

  for (const [name, check] of checks) {
    try {
      await check();
      findings.passed.push(name);
    } catch (error) {
      findings.failures.push(`${name}: ${String(error)}`);
    }
  }
}

void main()
  .catch((error: unknown) => findings.failures.push(String(error)))
  .then(() => {
    print(JSON.stringify(findings));
  });
