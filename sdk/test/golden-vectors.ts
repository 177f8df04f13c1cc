/** The golden vectors in vectors/, which the Python implementation has written. Node.js and Hermes run these tests. */

import assert from "node:assert/strict";

import * as v from "valibot";

import { fromHex, toHex } from "../src/bytes.js";
import { sha256 } from "../src/cryptography.js";
import { Refusal } from "../src/errors.js";
import { findNextRound, Ledger } from "../src/ledger.js";
import type { Pacer } from "../src/pacing.js";
import { checkTask, completePolicy } from "../src/policy.js";
import {
  envelopeSchema,
  localTrainingSchema,
  privacySchema,
  statisticSchema,
  taskSchema,
  workSchema,
} from "../src/protocol/documents.js";
import { MODULUS, multiply } from "../src/protocol/field32.js";
import { shard } from "../src/protocol/pine.js";
import { assembleVector, encodeVector, expandSeed, makeReport } from "../src/protocol/report.js";
import { openModel, openTask } from "../src/protocol/signatures.js";
import { encodeStatistic, type Measurements } from "../src/protocol/statistics.js";
import type { Storage } from "../src/storage.js";
import { iterateMinibatches, permute } from "../src/training/minibatches.js";
import { Optimizer } from "../src/training/optimizer.js";

/** A seed that HPKE has sealed, with what opens it, in hexadecimal. */
export type Seal = Record<"privateKey" | "info" | "sealed" | "seed", string>;

/** What the tests need from the engine that runs them. */
export interface Host {
  test: (name: string, check: () => void | Promise<void>) => void;
  readFile: (name: string) => string;
  checkSeal: (seal: Seal) => void | Promise<void>;
  pacer: Pacer;
}

function keepRecordsInMemory(): Storage {
  const records: unknown[] = [];
  return {
    readRecords: () => Promise.resolve(records),
    appendRecord: (decide) => Promise.resolve(void records.push(decide(records))),
    readCached: () => Promise.resolve(undefined),
    writeCached: () => Promise.resolve(),
    keepCached: () => Promise.resolve(),
    close: () => Promise.resolve(),
  };
}

const name = v.string();
const number = v.number();
const numbers = v.array(number);
const hex = v.pipe(v.string(), v.transform(fromHex));
const refusal = v.nullable(v.string());
const measurements = v.custom<Measurements>((value) => typeof value === "object");

function listOf<Entries extends v.ObjectEntries>(entries: Entries) {
  return v.pipe(v.array(v.object(entries)), v.minLength(1));
}

function assertClose(actual: ArrayLike<number>, expected: number[], tolerance: number, label: string): void {
  assert.equal(actual.length, expected.length, label);
  expected.forEach((value, index) => {
    assert.ok(
      Math.abs(actual[index] - value) <= tolerance,
      `${label}: element ${index} is ${actual[index]}, not ${value}`,
    );
  });
}

async function findRefusal(action: () => Promise<unknown>): Promise<string | null> {
  try {
    await action();
    return null;
  } catch (error) {
    assert.ok(error instanceof Refusal, String(error));
    return error.code;
  }
}

/** Define a test for each file of vectors, with the cryptography that is in use. */
export function defineVectorTests(host: Host): void {
  const { test, pacer } = host;

  function read<Entries extends v.ObjectEntries>(file: string, entries: Entries) {
    return v.parse(v.object(entries), JSON.parse(host.readFile(`${file}.json`)));
  }

  const envelopes = read("envelopes", {
    population: name,
    federation_key: hex,
    helper_key: hex,
    tasks: listOf({ name, envelope: envelopeSchema, refusal }),
    models: listOf({ name, envelope: envelopeSchema, refusal }),
  });
  const trust = {
    population: envelopes.population,
    server: [envelopes.federation_key],
    helper: [envelopes.helper_key],
  };

  test("envelopes", async () => {
    for (const given of envelopes.tasks) {
      assert.equal(await findRefusal(() => openTask(given.envelope, trust)), given.refusal, given.name);
    }
    for (const given of envelopes.models) {
      assert.equal(await findRefusal(() => openModel(given.envelope, trust)), given.refusal, given.name);
    }
  });

  test("participation", async () => {
    const offers = listOf({
      run: name,
      round: number,
      privacy: privacySchema,
      refusal,
      eligible_from: v.nullable(number),
    });
    const { task, cases } = read("participation", {
      task: taskSchema,
      cases: listOf({ name, policy: v.record(name, v.unknown()), offers }),
    });

    for (const given of cases) {
      const settings = Object.entries(given.policy).map(
        ([key, value]) => [key.replace(/_./g, (pair) => pair[1].toUpperCase()), value] as const,
      );
      const policy = completePolicy(Object.fromEntries(settings));
      const ledger = new Ledger(keepRecordsInMemory(), policy);

      for (const { run, round, privacy, ...expected } of given.offers) {
        const offered = { ...task, round, privacy };
        const code = await findRefusal(async () => {
          checkTask(offered, policy);
          await ledger.record(
            { run, digest: new Uint8Array(32), task: offered },
            { id: new Uint8Array(16), body: new Uint8Array(0) },
          );
        });

        const joined = (await ledger.read()).runs.find((participation) => participation.run === run);
        const eligibleFrom =
          joined === undefined ? null : Math.min(findNextRound(joined.privacy, joined.rounds), 2 ** 31 - 1);
        assert.deepEqual({ refusal: code, eligible_from: eligibleFrom }, expected, given.name);
      }
    }
  });

  test("shuffle", () => {
    const steps = listOf({ indices: numbers, learning_rate: number });
    const { permutations, minibatches } = read("shuffle", {
      permutations: listOf({ key: hex, examples: number, epoch: number, order: numbers }),
      minibatches: listOf({ name, key: hex, examples: number, rows: number, training: localTrainingSchema, steps }),
    });

    for (const { key, examples, epoch, order } of permutations) {
      assert.deepEqual(permute(key, examples, epoch), order);
    }
    for (const given of minibatches) {
      const expected = given.steps.map((step) => ({ indices: step.indices, learningRate: step.learning_rate }));
      assert.deepEqual(
        [...iterateMinibatches(given.examples, given.rows, given.training, given.key)],
        expected,
        given.name,
      );
    }
  });

  test("optimizers", async () => {
    const steps = listOf({ gradient: numbers, learning_rate: number, parameters: numbers });
    const { cases } = read("optimizers", {
      cases: listOf({ name, training: localTrainingSchema, parameters: numbers, steps }),
    });

    for (const given of cases) {
      const parameters = Float32Array.from(given.parameters);
      const optimizer = new Optimizer(parameters, given.training, pacer);
      for (const step of given.steps) {
        await optimizer.step(Float32Array.from(step.gradient), step.learning_rate);
        assertClose(parameters, step.parameters, 1e-6, given.name);
      }
    }
  });

  test("statistics", () => {
    const { cases } = read("statistics", {
      cases: listOf({ statistic: statisticSchema, values: v.array(v.unknown()), encoding: numbers }),
    });

    for (const { statistic, values, encoding } of cases) {
      assertClose(encodeStatistic(statistic, values), encoding, 1e-12, JSON.stringify(values));
    }
  });

  test("assembly", async () => {
    const { cases } = read("assembly", {
      cases: listOf({
        name,
        work: workSchema,
        update: v.nullable(numbers),
        measurements,
        model_metrics: measurements,
        vector: numbers,
      }),
    });

    for (const given of cases) {
      const update = given.update === null ? null : Float64Array.from(given.update);
      assertClose(
        await assembleVector(given.work, update, given.measurements, given.model_metrics, pacer),
        given.vector,
        1e-12,
        given.name,
      );
    }
  });

  test("rounding", async () => {
    const { cases } = read("rounding", {
      cases: listOf({ name, vector: numbers, summands: number, seed: hex, integers: numbers }),
    });

    for (const given of cases) {
      const integers = await encodeVector(Float64Array.from(given.vector), given.summands, given.seed, pacer);
      assert.deepEqual([...integers], given.integers, given.name);
    }
  });

  test("mask", async () => {
    for (const { seed, offset, words } of read("mask", { cases: listOf({ seed: hex, offset: number, words: numbers }) })
      .cases) {
      const mask = await expandSeed(seed, offset + words.length, pacer);
      assert.deepEqual([...mask.subarray(offset)], words);
    }
  });

  test("proofs", async () => {
    const cases = listOf({
      name,
      norm_bound: number,
      chunk_length: number,
      norm_chunk_length: number,
      integers: numbers,
      nonce: hex,
      random: hex,
      leader_share_sha256: name,
      public_share: hex,
    });

    for (const given of read("proofs", { cases }).cases) {
      const parameters = {
        normBound: given.norm_bound,
        chunkLength: given.chunk_length,
        normChunkLength: given.norm_chunk_length,
      };
      const shares = await shard(parameters, Int32Array.from(given.integers), given.nonce, given.random, pacer);
      assert.deepEqual(shares.publicShare, given.public_share, given.name);
      assert.equal(toHex(await sha256(shares.leaderShare)), given.leader_share_sha256, given.name);
    }
  });

  test("the field's products equal those of BigInt", () => {
    const edges = [0, 1, 2, 2 ** 31 - 1, 2 ** 31, (MODULUS - 1) / 2, (MODULUS + 1) / 2, MODULUS - 2, MODULUS - 1];
    const elements = [...edges, ...Array.from({ length: 200 }, (_, index) => (index * 2654435761) % MODULUS)];
    for (const left of elements) {
      for (const right of elements) {
        assert.equal(multiply(left, right), Number((BigInt(left) * BigInt(right)) % BigInt(MODULUS)));
      }
    }
  });

  test("report", () => checkReport("report"));
  test("report with a proof", () => checkReport("proven-report"));

  async function checkReport(file: string): Promise<void> {
    const given = read(file, {
      envelope: envelopeSchema,
      task_digest: name,
      report_private_key: hex,
      vector: numbers,
      report_id: hex,
      rounding_seed: hex,
      mask_seed: hex,
      proof_random: v.optional(hex, ""),
      info: hex,
      body: hex,
    });

    const verified = await openTask(given.envelope, trust);
    assert.equal(toHex(verified.digest), given.task_digest);

    const secrets = {
      id: given.report_id,
      maskSeed: given.mask_seed,
      roundingSeed: given.rounding_seed,
      proofRandom: given.proof_random,
    };
    const { body } = await makeReport(verified, Float64Array.from(given.vector), pacer, secrets);
    assert.deepEqual(body.subarray(80), given.body.subarray(80));

    // HPKE draws a new ephemeral key, so the two sealed seeds differ. Both must open to the mask's seed.
    for (const upload of [body, given.body]) {
      await host.checkSeal({
        privateKey: toHex(given.report_private_key),
        info: toHex(given.info),
        sealed: toHex(upload.subarray(0, 80)),
        seed: toHex(given.mask_seed),
      });
    }
  }
}
