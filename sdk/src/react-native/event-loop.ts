/** How a computation on a phone lets other tasks of the JavaScript thread run. */

import { CryptoDigestAlgorithm, digestStringAsync } from "expo-crypto";

/**
 * Wait for a trivial call of a native module, whose answer is queued behind the thread's other tasks.
 *
 * A timer could hang the work, because Android suspends timers in the background. React Native's `setImmediate` is a
 * microtask, and it has no `MessageChannel`. Expo's `digest` would not do either, because it computes synchronously.
 */
export function waitForNativeCall(): Promise<unknown> {
  return digestStringAsync(CryptoDigestAlgorithm.SHA256, "pause");
}
