/** A stand-in for the assertions of Node.js that the tests of the golden vectors use. */

function ok(condition: unknown, message = "the condition does not hold"): void {
  if (!condition) {
    throw new Error(message);
  }
}

function equal(actual: unknown, expected: unknown, label = "a value"): void {
  ok(Object.is(actual, expected), `${label}: got ${String(actual)} in place of ${String(expected)}`);
}

function deepEqual(actual: unknown, expected: unknown, label = "a value"): void {
  if (typeof actual !== "object" || typeof expected !== "object" || actual === null || expected === null) {
    equal(actual, expected, label);
    return;
  }

  equal(Object.keys(actual).length, Object.keys(expected).length, `the size of ${label}`);
  for (const [key, value] of Object.entries(expected)) {
    deepEqual(Reflect.get(actual, key), value, `${label}[${key}]`);
  }
}

export default { ok, equal, deepEqual };
