/** The golden vectors, with the cryptography of browsers and Node.js. */

import { readFileSync } from "node:fs";
import { test } from "node:test";

import { useCryptography } from "../src/cryptography.js";
import { Pacer, waitForMessage } from "../src/pacing.js";
import { webCryptography } from "../src/web-cryptography.js";
import { defineVectorTests } from "./golden-vectors.js";
import { checkSeal } from "./open-seal.js";

useCryptography(webCryptography);

defineVectorTests({
  test: (name, check) => void test(name, check),
  readFile: (name) => readFileSync(`vectors/${name}`, "utf8"),
  checkSeal,
  pacer: new Pacer(waitForMessage, new AbortController().signal),
});
