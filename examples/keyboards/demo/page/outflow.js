/** The display of what leaves the browser. It watches `fetch`, so it shows the SDK's real requests and no description. */

const SHOWN_BYTES = 128;

function describeRequest(request) {
  return `${request.method} ${request.url}\nAuthorization: ${request.headers.get("Authorization")}\n\n`;
}

async function showCheckIn(request) {
  document.getElementById("check-in").textContent = describeRequest(request) + (await request.text());
}

async function showReport(request) {
  const body = new Uint8Array(await request.arrayBuffer());
  const hex = Array.from(body.subarray(0, SHOWN_BYTES), (byte) => byte.toString(16).padStart(2, "0"));
  document.getElementById("report").textContent = `${describeRequest(request)}${hex.join(" ")} …`;
  document.getElementById("report-note").textContent =
    `These are the first ${SHOWN_BYTES} of ${body.length.toLocaleString("en")} bytes. 80 bytes hold a random seed, which is ` +
    "encrypted to the helper. The rest is your update and your two metrics, under a mask made from that seed, and a " +
    "proof that they are no longer than allowed. The gateway never gets the seed, and the helper never gets the rest.";

  const link = document.getElementById("report-file");
  link.href = URL.createObjectURL(new Blob([body]));
  link.hidden = false;
}

export function watchRequests() {
  const send = window.fetch;
  window.fetch = (resource, options) => {
    const request = new Request(resource, options);
    if (request.url.endsWith("/check-in")) {
      showCheckIn(request);
    } else if (request.method === "PUT") {
      showReport(request);
    }
    return send(resource, options);
  };
}
