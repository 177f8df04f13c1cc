"use strict"
// At a node, keeps the number of waiting requests current, and adds new requests to an open Requests page.
// A card that has an Approve button is never replaced or moved, so that a click always means what the owner has read.
{
  const PERIOD_MS = 2000
  const badge = document.getElementById("waiting"), title = document.title
  const isRequestsPage = location.pathname === "/requests"
  let version = badge.dataset.version

  // With this header, a request does not postpone the session's idle timeout.
  const poll = path => fetch(path, { headers: { "hansa-poll": "1" } })

  function showCount(count) {
    badge.textContent = count || ""
    document.title = count ? `(${count}) ${title}` : title
  }

  function showNews(...content) {
    document.getElementById("news")?.replaceChildren(...content)
  }

  function makeLink(text, href) {
    return Object.assign(document.createElement("a"), { textContent: text, href })
  }

  function replaceKeepingReason(card, fresh) {
    const reason = card.querySelector("textarea"), hasFocus = document.activeElement === reason
    if (reason) fresh.querySelector("textarea").replaceWith(reason)
    card.replaceWith(fresh)
    if (hasFocus) reason.focus()
  }

  function updateCard(card, fresh) {
    const note = card.querySelector("h2 .caution")
    if (!fresh) note.replaceChildren("This request no longer waits for you.")
    else if (card.dataset.review === "") replaceKeepingReason(card, fresh)  // its data was still being read
    else if (card.dataset.review === fresh.dataset.review) note.replaceChildren()
    else note.replaceChildren("This request has changed. ", makeLink("Review it again", "/requests"))
  }

  function retractNotice() {  // "You approved the run" must not stand above a request that came later
    const notice = document.querySelector(".outcome")
    if (!document.getElementById("pending").children.length) notice?.remove()
    else if (notice) notice.style.visibility = "hidden"
  }

  function appendNew(list, page) {
    for (const fresh of [...page.getElementById(list).children]) {
      if (document.getElementById(fresh.id)) continue
      retractNotice()
      document.getElementById(list).append(fresh)
      showNews(makeLink("A new request has arrived", `#${fresh.id}`))
    }
  }

  async function updateRequests() {
    const answer = await poll("/requests")
    if (!answer.ok) return false

    const page = new DOMParser().parseFromString(await answer.text(), "text/html")
    for (const card of [...document.getElementById("pending").children]) updateCard(card, page.getElementById(card.id))
    appendNew("refused", page)
    appendNew("pending", page)
    if (document.getElementById("pending").children.length) document.querySelector(".panel.empty")?.remove()
    return true
  }

  let problem = ""
  function showProblem(text) {
    if (text !== problem) showNews(text)
    problem = text
  }

  async function refresh() {
    const answer = await poll("/requests/count").catch(() => null)
    if (answer?.status === 403) {
      showCount(0)
      return showNews("Your session has ended, so this page is out of date. ", makeLink("Log in", "/login"))
    }

    try {
      showProblem(answer?.ok ? "" : "The node cannot be reached, so this page may be out of date.")
      if (!answer?.ok) return

      const pending = await answer.json()
      showCount(pending.runs)
      if (isRequestsPage && pending.version !== version && await updateRequests()) version = pending.version
    } finally {
      setTimeout(refresh, PERIOD_MS)
    }
  }

  // If the node answers quickly, the second half of a double click lands on the next page, and on another run's button.
  addEventListener("click", event => {
    if (event.detail > 1 && event.target.closest("button")) event.preventDefault()
  })

  showCount(Number(badge.textContent))
  setTimeout(refresh, PERIOD_MS)
}
