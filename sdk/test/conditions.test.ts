import assert from "node:assert/strict";
import { test, type TestContext } from "node:test";

import { type Conditions, whenIdle } from "../src/browser/conditions.js";

/** Provide the globals of a page whose clock the test moves. */
function openPage(context: TestContext, status: object) {
  const events = new EventTarget();
  const page = { seconds: 0, hidden: false, type: () => events.dispatchEvent(new Event("keydown")) };
  context.mock.method(performance, "now", () => 1000 * page.seconds);

  const globals = {
    document: page,
    navigator: { onLine: true, ...status },
    addEventListener: events.addEventListener.bind(events),
  };
  for (const [name, value] of Object.entries(globals)) {
    Object.defineProperty(globalThis, name, { value, configurable: true });
  }
  return page;
}

test("a page is idle a minute after the last input, or when it is hidden", async (context) => {
  const page = openPage(context, {});
  const condition = whenIdle();

  page.seconds = 60;
  assert.equal(await condition(), true);

  page.type();
  page.seconds = 119;
  assert.equal(await condition(), false);

  page.hidden = true;
  assert.equal(await condition(), true);
});

const onBattery = { getBattery: () => Promise.resolve({ charging: false }) };
const CASES: [string, object, Conditions, boolean][] = [
  ["offline", { onLine: false }, {}, false],
  ["on battery", onBattery, {}, false],
  ["on battery, if the app allows it", onBattery, { charging: false }, true],
  ["where the battery's status is withheld", { getBattery: () => Promise.reject(new Error("not allowed")) }, {}, true],
  ["in data-saver mode", { connection: { saveData: true } }, {}, false],
  ["on a cellular network", { connection: { type: "cellular" } }, {}, false],
  ["on a cellular network, if the app allows it", { connection: { type: "cellular" } }, { unmetered: false }, true],
];

for (const [name, status, conditions, expected] of CASES) {
  test(`the condition is ${String(expected)} ${name}`, async (context) => {
    openPage(context, status);
    assert.equal(await whenIdle({ idleSeconds: 0, ...conditions })(), expected);
  });
}
