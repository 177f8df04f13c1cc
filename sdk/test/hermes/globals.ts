/** Stand-ins for the globals that React Native and Expo add to Hermes. The bundler substitutes them for the names. */

/* eslint-disable @typescript-eslint/no-deprecated -- Hermes has no other conversion of UTF-8 than escape and unescape */

const BASE64 = "ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/";

export const performance = { now: () => Date.now() };

export class TextEncoder {
  encode(text: string): Uint8Array {
    return Uint8Array.from(unescape(encodeURIComponent(text)), (character) => character.charCodeAt(0));
  }
}

export class TextDecoder {
  decode(bytes: Uint8Array): string {
    return decodeURIComponent(escape(String.fromCharCode(...bytes)));
  }
}

export function atob(text: string): string {
  const digits = Array.from(text.replace(/=+$/, ""), (character) => BASE64.indexOf(character));
  if (digits.includes(-1)) {
    throw new Error("the text is not in base64");
  }

  const bits = digits.map((digit) => digit.toString(2).padStart(6, "0")).join("");
  const bytes = (bits.match(/.{8}/g) ?? []).map((byte) => parseInt(byte, 2));
  return String.fromCharCode(...bytes);
}
