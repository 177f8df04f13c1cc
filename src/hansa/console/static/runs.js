"use strict"
// Polls the table of runs while the page is visible, and keeps the selection across refreshes, sorting and pages.

const live = document.getElementById("live"), form = document.getElementById("runs"), PERIOD = 3000
const filters = document.querySelector("form[role=search]"), columns = document.getElementById("columns")
const selected = new Set(JSON.parse(sessionStorage.getItem("selected") ?? "[]"))
let shown = form.innerHTML

function mark() {
  sessionStorage.setItem("selected", JSON.stringify([...selected]))
  for (const box of form.querySelectorAll("input[name=run]")) box.checked = selected.has(box.value)
  const compare = document.getElementById("compare")
  if (!compare) return
  compare.disabled = document.getElementById("unselect").hidden = !selected.size
  compare.textContent = selected.size ? `Compare ${selected.size} selected` : "Compare selected runs"
}

function show(fresh) {
  if (!filters && fresh.querySelector("table")) return location.reload()  // the first run has appeared
  if (fresh.innerHTML === shown) return
  shown = fresh.innerHTML  // escaped by the server
  const layout = root => [...root.querySelectorAll("thead, .bar span, .notice")].map(part => part.textContent)
    .concat([...root.querySelectorAll("tr[data-run]")].map(row => row.dataset.run)).join("\n")
  if (layout(form) === layout(fresh)) {  // replace only the changed cells, so that links and boxes keep the focus
    const cells = fresh.querySelectorAll("td[data-name]")
    form.querySelectorAll("td[data-name]").forEach((cell, i) => {
      if (cell.innerHTML !== cells[i].innerHTML) cell.innerHTML = cells[i].innerHTML
    })
    return
  }
  const left = form.querySelector(".wide")?.scrollLeft ?? 0
  form.replaceChildren(...fresh.childNodes)
  form.querySelector(".wide")?.scrollTo(left, 0)
}

async function refresh() {
  if (!document.hidden) {
    const url = new URL(location.href)
    for (const run of selected) url.searchParams.append("selected", run)
    // With this header, the request does not postpone the session's idle timeout.
    const answer = await fetch(url, { headers: { "hansa-poll": "1" } }).catch(() => null)
    if (answer?.redirected) location.reload()  // the session has ended
    const fresh = answer?.ok && new DOMParser().parseFromString(await answer.text(), "text/html").getElementById("runs")
    if (fresh) {
      for (const run of fresh.querySelectorAll(".deleted")) {
        selected.delete(run.value)
        run.remove()
      }
      show(fresh)
      mark()
    }
    live.textContent = answer?.ok ? "" : "The console is unreachable. This list may be out of date."
  }
  setTimeout(refresh, PERIOD)
}

form.addEventListener("change", ({ target }) => {
  if (target.checked) selected.add(target.value)
  else selected.delete(target.value)
  mark()
})
form.addEventListener("click", ({ target }) => {
  if (target.id !== "unselect") return
  selected.clear()
  mark()
})
form.addEventListener("submit", event => {
  event.preventDefault()
  location.assign(`/compare?${new URLSearchParams([...selected].map(run => ["run", run]))}`)
})
filters?.addEventListener("change", ({ target }) => {
  if (target.name === "column") columns.dataset.chosen = ""
  else if (target.tagName === "SELECT") filters.requestSubmit()
})
filters?.addEventListener("formdata", ({ formData }) => { if (!("chosen" in columns.dataset)) formData.delete("column") })
mark()
setTimeout(refresh, selected.size ? 0 : PERIOD)  // a selected run may have been deleted meanwhile
