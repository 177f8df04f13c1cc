/**
 * The parts of the native libraries that the SDK calls, so that checking it needs no React Native.
 * `make phone` checks the same source against the libraries' own types.
 */

declare module "onnxruntime-react-native" {
  export { InferenceSession, Tensor } from "onnxruntime-common";
}

declare module "expo/fetch" {
  export const fetch: typeof globalThis.fetch;
}

declare module "expo-crypto" {
  export enum CryptoDigestAlgorithm {
    SHA256 = "SHA-256",
  }
  export function digest(algorithm: CryptoDigestAlgorithm, data: BufferSource): Promise<ArrayBuffer>;
  export function digestStringAsync(algorithm: CryptoDigestAlgorithm, data: string): Promise<string>;
  export function getRandomValues<View extends Uint8Array>(view: View): View;
}

declare module "expo-sqlite" {
  export interface SQLiteDatabase {
    execAsync(source: string): Promise<void>;
    getAllAsync<Row>(source: string, values: (string | number | Uint8Array)[]): Promise<Row[]>;
    closeAsync(): Promise<void>;
  }
  export function openDatabaseAsync(name: string, options: { useNewConnection: boolean }): Promise<SQLiteDatabase>;
}

declare module "expo-battery" {
  export enum BatteryState {
    UNKNOWN,
    UNPLUGGED,
    CHARGING,
    FULL,
  }
  export function getBatteryStateAsync(): Promise<BatteryState>;
  export function addBatteryStateListener(listener: () => void): { remove(): void };
}

declare module "@react-native-community/netinfo" {
  interface State {
    isConnected: boolean | null;
    details: { isConnectionExpensive: boolean } | null;
  }
  export function fetch(): Promise<State>;
  export function addEventListener(listener: () => void): () => void;
}
