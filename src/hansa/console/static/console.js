"use strict"
// Live updates of a run's page: server-sent events carry the HTML of changed sections and the points of new rounds.

const run = document.body.dataset.run, live = document.getElementById("live"), curves = document.getElementById("curves")
let cursor = document.body.dataset.place, stream = null, rounds = [], values = {}, charts = []

const colour = name => getComputedStyle(document.documentElement).getPropertyValue(name).trim()
const toSeries = list => list.map(value => value === "" ? undefined : value)  // uPlot spans undefined values and leaves a gap at null

function replace({ name, html }) {
  const part = document.querySelector(`[data-part="${name}"]`)
  const open = new Set([...part.querySelectorAll("details[open] > summary")].map(summary => summary.textContent))
  const status = () => part.querySelector(".status")?.dataset.status, before = status()
  part.innerHTML = html  // escaped by the server; the CSP also blocks inline scripts
  for (const summary of part.querySelectorAll("summary")) summary.parentElement.open = open.has(summary.textContent)
  if (status() !== before) replaceOwnParts("bar", "own")
}

async function replaceOwnParts(...ids) {  // they depend on the status and on the user, so the shared feed cannot carry them
  const answer = await fetch(run)
  if (!answer.ok) return
  const page = new DOMParser().parseFromString(await answer.text(), "text/html")
  for (const id of ids) {
    const shown = document.getElementById(id), fresh = page.getElementById(id)
    if (!shown.isEqualNode(fresh)) shown.replaceWith(fresh)
  }
}

setInterval(() => {  // the node sends no event when its owner's comparison is ready
  if (!document.hidden && document.querySelector("#own [data-state=running]")) replaceOwnParts("own")
}, 2000)

async function fill(part) {  // load a collapsible section on opening, and reload it as the run progresses
  part.from ??= part.querySelector("a.later")?.href
  const answer = part.from && await fetch(part.from)
  if (!answer?.ok) return
  const page = new DOMParser().parseFromString(await answer.text(), "text/html")
  part.querySelector("div").replaceChildren(...page.getElementById("detail").childNodes)
}
document.addEventListener("toggle", ({ target }) => { if (target.open) fill(target) }, true)

let due = 0
function scheduleReload() {
  due ||= setTimeout(() => { due = 0; document.querySelectorAll("details[open]").forEach(fill) }, 2000)
}

const STEPS = [...Array(9).keys()].flatMap(power => [1, 2, 5].map(factor => factor * 10 ** power))  // whole rounds

// An untrained model's R² lies far below 0, and would flatten the rest of its curve.
const endsBelowZero = plot => plot.data.slice(1).some(line => line.findLast(Number.isFinite) < 0)
const fitLabels = (_, labels) => Math.max(60, ...(labels ?? []).map(label => 20 + 7 * String(label).length))

function options(lines, full) {  // "full" is the largest value of a bounded metric, or 0
  const y = full ? { range: (plot, low, high) => [endsBelowZero(plot) ? low : 0, Math.max(full, high)] } : {}
  const mean = lines.indexOf("over sites") + 1, worst = lines.indexOf("worst decile of sites") + 1
  const axis = { stroke: colour("--faint"), grid: { stroke: colour("--line"), width: 1 }, ticks: { stroke: colour("--line") } }
  return {
    width: 320, height: 220, scales: { x: { time: false }, y }, axes: [{ ...axis, incrs: STEPS }, { ...axis, size: fitLabels }],
    bands: mean && worst ? [{ series: [mean, worst], fill: `${colour("--series-0")}22` }, { series: [worst, mean], fill: `${colour("--series-0")}22` }] : [],
    series: [{ label: "round" }, ...lines.map((label, number) => ({
      label, width: 2, stroke: colour(`--series-${number % 6}`), dash: [[], [7, 4], [2, 3], [9, 3, 2, 3], [12, 4], [4, 2, 1, 2]][number % 6],
    }))],
  }
}

function mount(figure) {
  const { lines, full } = figure.chart
  figure.plot = new uPlot(options(Object.keys(lines), full), data(lines), figure.querySelector("div"))
  size(figure)
  let at = -1
  figure.addEventListener("keydown", event => {  // the arrow keys move the cursor; the legend shows its values
    const step = { ArrowLeft: -1, ArrowRight: 1 }[event.key]
    if (!step) return
    event.preventDefault()
    at = Math.max(0, Math.min(rounds.length - 1, (at < 0 ? rounds.length : at) + step))
    figure.plot.setCursor({ left: figure.plot.valToPos(rounds[at], "x"), top: 0 })
  })
}

const data = lines => [rounds, ...Object.values(lines).map(metric => values[metric] ?? rounds.map(() => undefined))]
const size = figure => figure.plot.setSize({ width: figure.clientWidth, height: 220 })
const observer = new IntersectionObserver(entries => entries.forEach(({ target, isIntersecting }) => {
  if (isIntersecting && !target.plot) mount(target)
}))

async function load() {
  const answer = await fetch(`${run}/curves`)
  if (!answer.ok) return
  const loaded = await answer.json()
  rounds = loaded.rounds
  values = Object.fromEntries(Object.entries(loaded.values).map(([name, list]) => [name, toSeries(list)]))
  charts.forEach(figure => figure.plot?.destroy())
  charts = Object.entries(loaded.charts).map(([title, lines]) => {
    const figure = document.createElement("figure"), caption = document.createElement("figcaption")
    caption.textContent = `${title.replaceAll("_", " ")} over rounds`
    figure.append(caption, document.createElement("div"))
    figure.tabIndex = 0
    figure.setAttribute("aria-label", `${caption.textContent}; use the arrow keys to step through rounds, or see the table "All metrics"`)
    figure.chart = { lines, full: loaded.full[title] }
    observer.observe(figure)
    return figure
  })
  curves.replaceChildren(...charts)
}

function append(delta) {
  const first = delta.rounds.findIndex(round => !rounds.length || round > rounds.at(-1))  // the curves may be newer than this event
  if (first < 0) return
  delta.rounds = delta.rounds.slice(first)
  for (const name in delta.values) delta.values[name] = delta.values[name].slice(first)
  const unknown = Object.keys(delta.values).some(name => !(name in values))
  if (unknown || rounds.length < 3 || rounds.length > 6000) return load()
  const before = rounds.length
  rounds = rounds.concat(delta.rounds)
  for (const name in values) {
    const fresh = name in delta.values ? toSeries(delta.values[name]) : delta.rounds.map(() => undefined)
    values[name] = values[name].slice(0, before).concat(fresh)
  }
  for (const figure of charts) figure.plot?.setData(data(figure.chart.lines))
}

function follow() {
  stream?.close()  // a visibility change and a retry can both open a stream
  stream = new EventSource(`${run}/events?place=${encodeURIComponent(cursor)}`)
  const on = (kind, act) => stream.addEventListener(kind, event => { cursor = event.lastEventId; act(JSON.parse(event.data)); scheduleReload() })
  on("part", replace)
  on("rounds", append)
  on("curves", load)
  stream.onopen = () => { live.textContent = "" }
  stream.onerror = () => {
    live.textContent ||= `Connection lost at ${new Date().toLocaleTimeString()}. This page may be out of date.`
    if (stream.readyState === EventSource.CLOSED) setTimeout(() => document.hidden || follow(), 2000)
  }
}

document.addEventListener("visibilitychange", () => {  // browsers limit connections per host, so hidden tabs release theirs
  stream.close()
  if (!document.hidden) follow()
})
addEventListener("resize", () => charts.forEach(figure => figure.plot && size(figure)))
matchMedia("print").addEventListener("change", () => charts.forEach(figure => figure.plot ? size(figure) : mount(figure)))
matchMedia("(prefers-color-scheme: dark)").addEventListener("change", load)
load()
follow()
