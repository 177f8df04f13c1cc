/** Let some phones report to a real gateway. `tests/fleet/test_network.py` runs this with a folder, and the settings as JSON. */

import assert from "node:assert/strict";
import { setTimeout } from "node:timers/promises";

import type { DeviceOptions, Examples } from "../src/react-native/index.js";
import { Phone } from "./phone.js";

const [folder, json] = process.argv.slice(2);
const [settings, users] = JSON.parse(json) as [DeviceOptions, (Examples & { token: string })[]];
const { sdk } = new Phone(folder);

await sdk.selfTest();
for (const [index, { token, ...examples }] of users.entries()) {
  const device = new sdk.Device({ ...settings, storage: `${index}.db`, token: () => token, examples: () => examples });

  let outcome = await device.runOnce();
  while (outcome.type === "waiting" || (outcome.type === "failed" && outcome.error.code === "gateway_error")) {
    await setTimeout(200);
    outcome = await device.runOnce();
  }

  assert.equal(outcome.type, "reported", JSON.stringify(outcome));
  await device.close();
}
