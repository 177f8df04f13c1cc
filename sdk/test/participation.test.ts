import assert from "node:assert/strict";
import { mkdir, readdir, writeFile } from "node:fs/promises";
import { join } from "node:path";
import { test } from "node:test";

import { compose } from "../src/composition.js";
import { answerError, hangUp } from "./mock-gateway.js";
import { ANALYTICS, setUp, summarize } from "./setup.js";

const DAY_MS = 86_400_000;
const ONE_ATTEMPT = { retry: { attempts: 1 } };
const TERMS = { min_separation: 1, max_participations: 1, min_reports: 100, has_independent_helper: true };
const GAUSSIAN = { ...TERMS, epsilon: 8, delta: 1e-8, mu: 1.336 };

test("Gaussian runs compose as dp_accounting.get_epsilon_gaussian says", () => {
  const expected = [
    [2, 11.92546],
    [3, 15.15766],
    [20, 50.67575],
    [400, 506.02445],
  ];
  for (const [count, epsilon] of expected) {
    const composed = compose(Array.from({ length: count }, () => GAUSSIAN));
    assert.ok(Math.abs(composed.epsilon - epsilon) < 1e-4, `${count} runs: ${composed.epsilon}`);
    assert.equal(composed.delta, 1e-8);
  }
});

for (const [policy, later] of [
  [{}, "reported accepted"],
  [{ maxEpsilon: 8 }, "refused budget_exhausted"],
  [{ budgetPeriodDays: Infinity }, "refused budget_exhausted"],
] as const) {
  test(`91 days after the upgrade from 0.4.0, the policy ${JSON.stringify(policy)} gives: ${later}`, async (context) => {
    const { gateway, storage, makeDevice } = await setUp(context);
    const record = { run: "old", round: 1, privacy: { ...TERMS, epsilon: 8, delta: 1e-5 } };
    await mkdir(join(storage, "participations"), { recursive: true });
    await writeFile(join(storage, "participations", "1.json"), JSON.stringify(record));
    gateway.offerTask({ work: ANALYTICS, privacy: GAUSSIAN });

    let now = Date.now();
    context.mock.method(Date, "now", () => now);
    for (const [days, expected] of [
      [0, "refused budget_exhausted"],
      [89, "refused budget_exhausted"],
      [2, later],
    ] as const) {
      now += days * DAY_MS;
      assert.equal(summarize(await makeDevice({ policy }).participate()), expected);
    }
    assert.deepEqual((await makeDevice().getPrivacySpent()).runs[0].rounds, [1]);
  });
}

test("the period of a report without a clock begins when the clock is set", async (context) => {
  const { gateway, storage, makeDevice } = await setUp(context);
  const folder = join(storage, "participations");
  const record = { run: "old", round: 1, privacy: { ...TERMS, epsilon: 8, delta: 1e-5 }, time: 60 };
  await mkdir(folder, { recursive: true });
  await writeFile(join(folder, "1.json"), JSON.stringify(record));
  gateway.offerTask({ work: ANALYTICS, privacy: GAUSSIAN });

  const today = Date.now();
  let now = DAY_MS;
  context.mock.method(Date, "now", () => now);
  assert.equal(summarize(await makeDevice().participate()), "refused budget_exhausted");
  assert.deepEqual(await readdir(folder), ["1.json"]);

  for (const [days, expected] of [
    [0, "refused budget_exhausted"],
    [89, "refused budget_exhausted"],
    [91, "reported accepted"],
  ] as const) {
    now = today + days * DAY_MS;
    assert.equal(summarize(await makeDevice().participate()), expected);
  }
});

test("an interrupted upload is sent again after a restart and a model's download", async (context) => {
  const { gateway, makeDevice } = await setUp(context);
  gateway.offerTask({ work: ANALYTICS });
  gateway.scripted.reports.push(hangUp, answerError(401, "invalid_token"));

  const outcomes = [];
  for (let start = 0; start < 4; start++) {
    outcomes.push((await makeDevice(ONE_ATTEMPT).participate()).type);
    gateway.publishModel(start, [start, 0]);
    await makeDevice().getModel();
  }

  assert.deepEqual(outcomes, ["failed", "failed", "reported", "refused"]);
  const uploads = gateway.seen("reports").map(({ path, body }) => path + body.toString("hex"));
  assert.deepEqual(uploads, [uploads[0], uploads[0], uploads[0]]);
});

test("a stored report that is damaged is not sent", async (context) => {
  const { gateway, storage, makeDevice } = await setUp(context);
  gateway.offerTask({ work: ANALYTICS });
  gateway.scripted.reports.push(hangUp);
  await makeDevice(ONE_ATTEMPT).participate();

  await writeFile(join(storage, "cache-testers", "report"), Buffer.alloc(200));
  assert.equal(summarize(await makeDevice().participate()), "refused resting");
});

test("a report whose round is gone is given up", async (context) => {
  const { gateway, makeDevice } = await setUp(context);
  gateway.offerTask({ work: ANALYTICS });
  gateway.scripted.reports.push(hangUp, hangUp);
  await makeDevice(ONE_ATTEMPT).participate();

  gateway.scripted.rounds.push(answerError(410, "late"));
  gateway.offerTask({ round: 4, work: ANALYTICS });
  assert.equal(summarize(await makeDevice(ONE_ATTEMPT).participate()), "rejected unreachable");
  assert.equal(summarize(await makeDevice().participate()), "reported accepted");
});

test("nothing is spent on a round that has ended during the training", async (context) => {
  const { gateway, makeDevice } = await setUp(context);
  gateway.offerTask({ work: ANALYTICS });
  gateway.scripted.rounds.push(answerError(410, "late"), answerError(404, "not_found"));
  const device = makeDevice();

  assert.equal(summarize(await device.participate()), "skipped round_closed");
  assert.deepEqual((await device.getPrivacySpent()).runs, []);
  assert.equal(summarize(await device.participate()), "reported accepted");
});
