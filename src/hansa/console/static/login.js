"use strict"
// The secret is in the URL fragment, which browsers never send to the server. It is posted once, in the request body.
async function logIn() {
  const secret = location.hash.slice(1)
  if (!secret) return

  history.replaceState(null, "", location.pathname)
  const answer = await fetch("/login", { method: "POST", body: secret })
  if (answer.ok) location.replace("/")
  else document.getElementById("live").textContent = await answer.text()
}

addEventListener("hashchange", logIn)  // a link that is opened on the login page does not load it again
logIn()
