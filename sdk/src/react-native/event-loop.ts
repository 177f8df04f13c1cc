/** How a computation on a phone lets other tasks of the JavaScript thread run. */

import { CryptoDigestAlgorithm, digestStringAsync } from "expo-crypto";

/**
 * Wait for a trivial call of a native module, whose answer is queued behind the thread's other tasks.
 *
 * A timer could hang the work, because Android suspends timers in the background. React Native has no `MessageChannel`,
 * and its `setImmediate` is a microtask. Expo's `digest` would not do either, because it computes synchronously.
 */
export function waitForNativeCall(): Promise<unknown> {
  return digestStringAsync(CryptoDigestAlgorithm.SHA256, "pause");
}
