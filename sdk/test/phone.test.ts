import assert from "node:assert/strict";
import { test, type TestContext } from "node:test";

import { AbortController as NativeAbortController } from "abort-controller";

import type { DeviceOptions } from "../src/react-native/index.js";
import { EXAMPLES } from "./linear-model.js";
import { hangUp } from "./mock-gateway.js";
import { Phone } from "./phone.js";
import { setUp, summarize } from "./setup.js";

async function setUpPhone(context: TestContext) {
  const { gateway, storage, makeDevice: makeNodeDevice } = await setUp(context);
  const phone = new Phone(storage);

  function makeDevice(options: Partial<DeviceOptions> = {}) {
    const defaults = { token: () => "a-token", examples: () => EXAMPLES, retry: { attempts: 4, firstSeconds: 0.001 } };
    const device = new phone.sdk.Device({ ...gateway.options, ...defaults, ...options });
    context.after(() => device.close());
    return device;
  }
  return { gateway, phone, makeDevice, makeNodeDevice };
}

test("a phone reports the vector that Node.js reports, and keeps its limits after a restart", async (context) => {
  const { gateway, phone, makeDevice, makeNodeDevice } = await setUpPhone(context);
  gateway.offerTask();
  gateway.scripted.blobs.push(hangUp);

  const device = makeDevice();
  assert.equal(summarize(await device.runOnce()), "reported accepted");
  await device.close();
  assert.equal(summarize(await makeDevice().runOnce()), "refused resting");
  assert.deepEqual([phone.listeners.size, phone.state.openSessions], [0, 0]);

  await makeNodeDevice().participate();
  const [ofPhone, ofNode] = await Promise.all(gateway.seen("reports").map((report) => gateway.unmask(report)));
  assert.deepEqual(ofPhone, ofNode);
});

test("of an app and its background task, one reports", async (context) => {
  const { gateway, makeDevice } = await setUpPhone(context);
  gateway.offerTask();

  await Promise.all([makeDevice().runOnce(), makeDevice().runOnce()]);

  assert.equal(new Set(gateway.seen("reports").map(({ path }) => path)).size, 1);
});

test("a phone refuses a task that another key has signed", async (context) => {
  const { gateway, makeDevice } = await setUpPhone(context);
  gateway.offerTask();

  assert.equal(
    summarize(await makeDevice({ helperKey: gateway.options.federationKey }).runOnce()),
    "refused bad_signature",
  );
});

test("a phone's model is stored, and fine-tuning leaves it unchanged", async (context) => {
  const { gateway, makeDevice } = await setUpPhone(context);
  gateway.publishModel(1, [3, 4]);
  await makeDevice().getModel();

  const model = await makeDevice().getModel({ offline: true });
  const tuned = await model?.fineTune(EXAMPLES);

  assert.equal((await model?.predict([[1, 0]]))?.[0][0], 3);
  assert.equal((await tuned?.predict([[1, 0]]))?.[0][0], Math.fround(2.8));
});

for (const changes of [{ battery: "UNPLUGGED" }, { isMetered: true }]) {
  test(`with ${JSON.stringify(changes)}, a phone stops its work and starts none`, async (context) => {
    const { gateway, phone, makeDevice } = await setUpPhone(context);
    gateway.offerTask();
    gateway.scripted.blobs.push(() => {
      phone.change(changes);
    });
    const device = makeDevice();

    assert.equal(summarize(await device.runOnce()), "waiting condition");
    assert.equal(summarize(await device.runOnce()), "waiting condition");
    assert.equal(gateway.seen("check-in").length, 1);
    assert.equal((await device.getPrivacySpent()).epsilon, 0);
  });
}

test("React Native's own signal cancels a run, which spends nothing", async (context) => {
  const { gateway, makeDevice } = await setUpPhone(context);
  const expiry = new NativeAbortController();
  gateway.offerTask();
  gateway.scripted.blobs.push(() => {
    expiry.abort();
  });
  const device = makeDevice();

  assert.equal(summarize(await device.runOnce({ signal: expiry.signal as AbortSignal })), "waiting cancelled");
  assert.equal(summarize(await device.runOnce()), "reported accepted");
});

test("the self-test passes, unless the runtime miscomputes", async (context) => {
  const { phone } = await setUpPhone(context);
  await phone.sdk.selfTest();

  for (const gradientError of [1e-3, NaN]) {
    phone.change({ gradientError });
    await assert.rejects(phone.sdk.selfTest(), { code: "computation_failed" });
  }
});

test("a cancellation gets through while a phone without timers makes its report, and spends nothing", async (context) => {
  const { gateway, phone, makeDevice } = await setUpPhone(context);
  gateway.offerTask();

  let now = 0;
  context.mock.method(performance, "now", () => (now += 1000));
  phone.change({ areTimersSuspended: true });

  // Like the system's signal, this one needs a task of its own.
  const expiry = new NativeAbortController();
  const device = makeDevice({
    onEvent(event) {
      if (event.type === "trained" && !expiry.signal.aborted) {
        setImmediate(expiry.abort.bind(expiry));
      }
    },
  });

  assert.equal(summarize(await device.runOnce({ signal: expiry.signal as AbortSignal })), "waiting cancelled");
  assert.equal(phone.draws, 1, "the work went on after the shuffle's key, to the report's secrets");
  assert.equal((await device.getPrivacySpent()).epsilon, 0);
  assert.equal(summarize(await device.runOnce()), "reported accepted");
  assert.equal(gateway.seen("reports").length, 1);
});
