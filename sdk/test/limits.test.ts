import assert from "node:assert/strict";
import { rm, writeFile } from "node:fs/promises";
import { join } from "node:path";
import { test } from "node:test";

import type { DeviceOptions, RefusalCode } from "@hansa/device";

import { answerError, type MockGateway, type TaskChanges } from "./mock-gateway.js";
import { ANALYTICS, setUp, summarize } from "./setup.js";

const NEVER = 2 ** 31 - 1;

function readEligibility(gateway: MockGateway): unknown {
  const body = JSON.parse(String(gateway.seen("check-in").at(-1)?.body)) as { eligible_from: unknown };
  return body.eligible_from;
}

const REFUSED: [RefusalCode, TaskChanges, DeviceOptions["policy"]?][] = [
  ["unsupported_version", { protocol: 3 }],
  ["unsupported_version", { version: 2, work: { model: "of another format" } }],
  ["malformed", { summands: 0 }],
  ["wrong_population", { population: "others" }],
  ["no_privacy", { privacy: { epsilon: null, delta: null } }, { allowNoPrivacy: true }],
  ["epsilon_too_large", { privacy: { epsilon: 8.5 } }, { maxEpsilon: 8.5 }],
  ["delta_too_large", { privacy: { delta: 1e-4 } }, { maxDelta: 1e-4 }],
  ["batch_too_small", { privacy: { min_reports: 99 } }, { minReports: 99 }],
  ["single_operator", { privacy: { has_independent_helper: false } }, { allowSingleOperator: true }],
];

for (const [code, changes, permissivePolicy] of REFUSED) {
  test(`a task is refused with ${code}`, async (context) => {
    const { gateway, makeDevice } = await setUp(context);
    gateway.offerTask({ work: ANALYTICS, ...changes });
    const device = makeDevice();

    assert.equal(summarize(await device.participate()), `refused ${code}`);
    await device.participate();
    assert.deepEqual(readEligibility(gateway), { "run-1": NEVER });
    assert.deepEqual(gateway.seen("reports"), []);
    assert.equal(gateway.seen("declines")[0].path, `/v1/populations/testers/declines/${code}`);

    if (permissivePolicy !== undefined) {
      assert.equal(summarize(await makeDevice({ policy: permissivePolicy }).participate()), "reported accepted");
    }
  });
}

test("a model beyond the download limit is not downloaded", async (context) => {
  const { gateway, makeDevice } = await setUp(context);
  gateway.offerTask();
  gateway.publishModel(0, [0, 0]);
  const device = makeDevice({ policy: { maxDownloadBytes: 100 } });

  assert.equal(summarize(await device.participate()), "refused download_too_large");
  await assert.rejects(device.getModel(), { code: "download_too_large" });
  assert.deepEqual(gateway.seen("blobs"), []);
});

test("a task needs both signatures, of its payload and its run, and a forgery does not block the run", async (context) => {
  const { gateway, makeDevice } = await setUp(context);
  const other = gateway.offerTask({ round: 2 });
  const genuine = gateway.offerTask({ work: ANALYTICS });
  const { server, helper } = genuine.signatures;
  const device = makeDevice();

  const forgeries: object[] = [
    { signatures: { server } },
    { signatures: { helper } },
    { signatures: { server, helper: server } },
    { signatures: { server, helper: "AAAA" } },
    { payload: other.payload },
    { run: "run-2" },
  ];
  for (const forgery of forgeries) {
    gateway.task = { ...genuine, ...forgery };
    assert.equal(summarize(await device.participate()), "refused bad_signature");
  }
  assert.deepEqual(readEligibility(gateway), {});
});

test("the separation and the number of participations hold across restarts", async (context) => {
  const { gateway, makeDevice } = await setUp(context);

  const joined = [];
  const eligibility = [];
  for (const round of [2, 2, 1, 4, 5, 9]) {
    gateway.offerTask({ round, work: ANALYTICS });
    if ((await makeDevice().participate()).type === "reported") {
      joined.push(round);
    }
    eligibility.push(readEligibility(gateway));
  }

  assert.deepEqual(joined, [2, 5]);
  assert.deepEqual(eligibility, [{}, ...[5, 5, 5, 5, NEVER].map((round) => ({ "run-1": round }))]);
});

test("of several devices with one folder, one reports", async (context) => {
  const { gateway, makeDevice } = await setUp(context);
  gateway.offerTask({ work: ANALYTICS });

  const outcomes = await Promise.all(Array.from({ length: 8 }, () => makeDevice().participate()));

  assert.equal(outcomes.filter((outcome) => summarize(outcome) === "refused resting").length, 7);
  assert.equal(gateway.seen("reports").length, 1);
});

test("a rejected report is not refunded, and a run cannot change its terms", async (context) => {
  const { gateway, makeDevice } = await setUp(context);
  gateway.offerTask({ work: ANALYTICS });
  gateway.scripted.reports.push(answerError(410, "late"));

  assert.equal(summarize(await makeDevice().participate()), "rejected late");
  assert.equal(summarize(await makeDevice().participate()), "refused resting");

  gateway.offerTask({ round: 2, work: ANALYTICS, privacy: { min_separation: 1 } });
  assert.equal(summarize(await makeDevice().participate()), "refused terms_changed");
});

for (const privacy of [{ epsilon: 4 }, { epsilon: 1, delta: 5e-6 }]) {
  test(`the total budget admits two runs of ${JSON.stringify(privacy)}`, async (context) => {
    const { gateway, makeDevice } = await setUp(context);

    const outcomes = [];
    for (const [run, round] of [
      ["a", 1],
      ["b", 1],
      ["c", 1],
      ["a", 4],
    ] as const) {
      gateway.offerTask({ run, round, privacy, work: ANALYTICS });
      outcomes.push(summarize(await makeDevice({ policy: { maxEpsilon: 8 } }).participate()));
    }

    assert.deepEqual(outcomes, [
      "reported accepted",
      "reported accepted",
      "refused budget_exhausted",
      "reported accepted",
    ]);
    assert.equal((await makeDevice().getPrivacySpent()).epsilon, 2 * privacy.epsilon);
  });
}

test("damaged records stop the device", async (context) => {
  const { gateway, storage, makeDevice } = await setUp(context);
  for (const round of [1, 4]) {
    gateway.offerTask({ round, work: ANALYTICS });
    await makeDevice().participate();
  }

  const first = join(storage, "participations", "1.json");
  for (const damage of [() => writeFile(first, ""), () => writeFile(first, '{"run": 1}'), () => rm(first)]) {
    await damage();
    await assert.rejects(makeDevice().participate(), { code: "damaged_state" });
  }
});

test("mistakes in the options raise at once", async (context) => {
  const { makeDevice } = await setUp(context);

  const mistakes: object[] = [
    { gateway: "fleet.example.org" },
    { population: "" },
    { helperKey: "abc" },
    { token: "a-token" },
    { storage: undefined },
    { retry: { attempts: 0 } },
    { policy: { maxEpsilon: NaN } },
    { policy: { max_epsilon: 1 } },
    { policy: { allowNoPrivacy: "false" } },
  ];
  for (const options of mistakes) {
    assert.throws(() => makeDevice(options), { code: "bad_options" }, JSON.stringify(options));
  }
});
