/** The display of the run's progress. */

/** The accuracy at the top of the chart. */
const CHART_TOP = 0.6;

function show(id, text) {
  document.getElementById(id).textContent = text;
}

function formatPercent(share) {
  return `${Math.round(100 * share)}%`;
}

export function showProgress({ rounds, roundSeconds, epsilon }, { status, history, secondsLeft }) {
  if (secondsLeft === null) {
    show("round-note", "The run is starting.");
    return;
  }

  const last = history.at(-1);
  const isRunning = status === "running";
  show("round", `${Math.min(history.length + 1, rounds)} of ${rounds}`);
  show("epsilon", `ε = ${(last?.epsilon ?? 0).toFixed(2)} of ${epsilon}`);
  document.getElementById("round-time").value = isRunning ? 1 - secondsLeft / roundSeconds : 1;

  let note = `This round ends in ${Math.ceil(secondsLeft)} s.`;
  if (!isRunning) {
    note = `The run has ${status}.`;
  } else if (secondsLeft === 0) {
    note = "This round is past its deadline, and ends as soon as it has enough reports.";
  }
  if (last !== undefined) {
    note += ` Round ${last.round} had ${last.reports} reports.`;
  }
  show("round-note", note);

  const measured = history.filter(({ accuracy }) => accuracy !== null);
  if (measured.length > 0) {
    show("accuracy", formatPercent(measured.at(-1).accuracy));
    drawChart(measured, rounds);
  }
}

function drawChart(measured, rounds) {
  const bars = measured.map(({ round, accuracy }) => {
    const bar = document.createElement("div");
    bar.style.gridColumn = round;
    bar.style.height = formatPercent(Math.min(Math.max(accuracy / CHART_TOP, 0), 1));
    bar.title = `round ${round}: ${formatPercent(accuracy)}`;
    return bar;
  });

  const chart = document.getElementById("chart");
  chart.style.gridTemplateColumns = `repeat(${rounds}, 1fr)`;
  chart.setAttribute("aria-label", bars.map((bar) => bar.title).join(", "));
  chart.replaceChildren(...bars);
}
