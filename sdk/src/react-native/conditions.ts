/** Whether a phone can spare the power and the data. Expo's background tasks do not wait for either. */

import { addEventListener, fetch as fetchNetworkState } from "@react-native-community/netinfo";
import { addBatteryStateListener, BatteryState, getBatteryStateAsync } from "expo-battery";

export async function isChargingAndUnmetered(): Promise<boolean> {
  const [battery, network] = await Promise.all([getBatteryStateAsync(), fetchNetworkState()]);

  const isCharging = battery === BatteryState.CHARGING || battery === BatteryState.FULL;
  return isCharging && network.isConnected === true && network.details?.isConnectionExpensive === false;
}

/** Call `onLost` if a condition does not hold after a change of the power or the network. Return the function that stops this. */
export function watchConditions(condition: () => boolean | Promise<boolean>, onLost: () => void): () => void {
  async function checkAgain(): Promise<void> {
    if (!(await condition())) {
      onLost();
    }
  }

  const onChange = (): void => void checkAgain().catch(onLost);
  const battery = addBatteryStateListener(onChange);
  const stopWatchingNetwork = addEventListener(onChange);

  return () => {
    battery.remove();
    stopWatchingNetwork();
  };
}
