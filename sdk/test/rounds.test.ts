import assert from "node:assert/strict";
import { test } from "node:test";

import type { DeviceExamples } from "@hansa/device";

import { EXAMPLES } from "./linear-model.js";
import { ANALYTICS, setUp, summarize } from "./setup.js";

test("a report holds the update and the received model's loss, and the app sees it first", async (context) => {
  const { gateway, events, makeDevice } = await setUp(context);
  gateway.offerTask();

  assert.equal(summarize(await makeDevice().participate()), "reported accepted");

  // The update (0.1, 0.2) has the weight 0.8. The loss 2.5 is encoded as (1, -0.5) / sqrt(2), with the weight 0.6.
  const [upload] = gateway.seen("reports");
  assert.deepEqual(await gateway.unmask(upload), [0.08, 0.16, 0.4243, -0.2121]);
  assert.equal(upload.headers.authorization, "Bearer a-token");

  assert.deepEqual(
    events.map(({ type }) => type),
    ["task", "trained", "uploading", "reported"],
  );
  assert.deepEqual(events.find((event) => event.type === "uploading")?.body, new Uint8Array(upload.body));
});

test("the update is clipped, and test examples give the loss", async (context) => {
  const { gateway, makeDevice } = await setUp(context);
  gateway.offerTask();

  const examples = { x: Float32Array.of(1, 0, 0, 1), y: [300, 400], test: { x: [[1, 1]], y: [3] } };
  await makeDevice({ examples: () => examples }).participate();

  assert.deepEqual(await gateway.unmask(gateway.seen("reports")[0]), [0.48, 0.64, 0.4243, 0.3394]);
});

test("a training that diverges gives a report of zeros, and only the app is told", async (context) => {
  const { gateway, events, makeDevice } = await setUp(context);
  gateway.offerTask();

  const outcome = await makeDevice({ examples: () => ({ ...EXAMPLES, y: [NaN, 1] }) }).participate();

  assert.equal(summarize(outcome), "reported accepted");
  assert.deepEqual(await gateway.unmask(gateway.seen("reports")[0]), [0, 0, 0, 0]);
  assert.ok(events.some(({ type }) => type === "training_failed"));
});

test("a graph that does not load spends no participation", async (context) => {
  const { gateway, makeDevice } = await setUp(context);
  const device = makeDevice();

  gateway.offerTask({ work: { model: gateway.describeModel(0, [0, 0], Uint8Array.of(1, 2, 3)), statistics: [] } });
  assert.equal(summarize(await device.participate()), "failed runtime_unavailable");

  gateway.offerTask();
  assert.equal(summarize(await device.participate()), "reported accepted");
});

test("examples of the wrong shape or type raise before anything is recorded or sent", async (context) => {
  const { gateway, makeDevice } = await setUp(context);
  gateway.offerTask();

  const mistakes = [
    { x: [[1, 2, 3]], y: [1] },
    { x: [1, 2], y: [1] },
    { x: Float32Array.of(1, 2, 3), y: [1] },
    { x: [[1, 2]], y: [[1]] },
    { x: [[1, 2]], y: [1, 2] },
    { x: [["1", 2]], y: [1] },
    { x: [[1, 2]] },
    { ...EXAMPLES, test: { x: [[1]], y: [1] } },
  ];
  for (const examples of mistakes) {
    const device = makeDevice({ examples: () => examples as DeviceExamples });
    await assert.rejects(device.run(), { code: "bad_examples" });
    assert.deepEqual((await device.getPrivacySpent()).runs, []);
  }
  assert.deepEqual(gateway.seen("reports"), []);
});

test("a device without the data skips a task", async (context) => {
  const { gateway, makeDevice } = await setUp(context);

  gateway.offerTask();
  for (const examples of [undefined, () => null, () => ({ x: [], y: [] })]) {
    assert.equal(summarize(await makeDevice({ examples }).participate()), "skipped no_examples");
  }

  gateway.offerTask({ work: ANALYTICS });
  assert.equal(summarize(await makeDevice({ measurements: () => null }).participate()), "skipped no_measurements");
  assert.ok(gateway.requests.every(({ kind }) => kind === "check-in" || kind === "declines"));
});

test("a missing measurement is reported as zeros", async (context) => {
  const { gateway, makeDevice } = await setUp(context);
  gateway.offerTask({ work: ANALYTICS });

  await makeDevice({ measurements: () => ({ height: 2 }) }).participate();

  assert.deepEqual(await gateway.unmask(gateway.seen("reports")[0]), [0, 0]);
});

for (const target of [2, -1, 0.5]) {
  test(`the target ${target}, which is no index of a class, is reported as zeros`, async (context) => {
    const { gateway, makeDevice, events } = await setUp(context);
    const model = gateway.describeModel(0, [0, 0]);
    const classifier = { ...model.graphs.interface, y: { dtype: "int64" as const, shape: [] }, classes: ["a", "b"] };
    gateway.offerTask({ work: { model: { ...model, graphs: { ...model.graphs, interface: classifier } } } });

    const outcome = await makeDevice({ examples: () => ({ ...EXAMPLES, y: [0, target] }) }).participate();

    assert.equal(summarize(outcome), "reported accepted");
    assert.deepEqual(await gateway.unmask(gateway.seen("reports")[0]), [0, 0, 0, 0]);
    assert.ok(events.some((event) => event.type === "training_failed" && event.error.code === "bad_examples"));
  });
}

test("analytics report the app's measurements", async (context) => {
  const { gateway, makeDevice } = await setUp(context);
  gateway.offerTask({ work: ANALYTICS });

  await makeDevice({ measurements: () => ({ age: [5, 18, 30, 70, NaN] }) }).participate();

  assert.deepEqual(await gateway.unmask(gateway.seen("reports")[0]), [0.25, 0.75]);
});

test("a device does not check in while its condition fails", async (context) => {
  const { gateway, makeDevice } = await setUp(context);

  assert.equal(summarize(await makeDevice({ condition: () => false }).participate()), "waiting condition");
  assert.deepEqual(gateway.requests, []);
});

test("an abort ends a long training, and spends nothing", async (context) => {
  const { gateway, makeDevice } = await setUp(context);
  const model = gateway.describeModel(0, [0, 0]);
  gateway.offerTask({ work: { model: { ...model, training: { ...model.training, steps: 1e12 } } } });

  const stop = new AbortController();
  const device = makeDevice({
    shuffleKey() {
      setTimeout(() => {
        stop.abort();
      }, 300);
      return new Uint8Array(16);
    },
  });
  await device.run({ signal: stop.signal });

  assert.deepEqual((await device.getPrivacySpent()).runs, []);
});
