"use strict"
// Reloads the page of a run that this node has not accepted when its text changes, as after the owner's approval.

setInterval(async () => {
  // With this header, the request does not postpone the session's idle timeout.
  const options = { headers: { "hansa-poll": "1" } }
  const answer = !document.hidden && await fetch(location.href, options).catch(() => null)
  if (!answer?.ok) return
  const fresh = new DOMParser().parseFromString(await answer.text(), "text/html")
  if (fresh.querySelector("main").textContent !== document.querySelector("main").textContent) location.reload()
}, 3000)
