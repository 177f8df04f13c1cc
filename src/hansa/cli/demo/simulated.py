"""``hansa demo --simulate``: twenty parties in one process."""

from __future__ import annotations

from pathlib import Path

from hansa.cli.local.simulate import choose_progress, finish
from hansa.cli.output import show_detail, show_step
from hansa.data import Dirichlet, load, skew
from hansa.horizontal import FedAvg
from hansa.learners import MLP, SGD
from hansa.monitoring.run_folder import numbered
from hansa.plan import Plan
from hansa.simulation.simulate import try_simulate


def simulated_demo(out: Path | None, json: bool) -> None:
    """Train a model over twenty simulated parties."""
    data = load("sklearn:digits").partition(Dirichlet(alpha=1.0), parties=20, seed=0)
    plan = Plan(
        protocol=FedAvg(rounds=60, cohort=20),
        learner=MLP(hidden=(64,), optimizer=SGD(0.1), batch_size=10),
        name="demo",
        seed=7,
    )
    if not json:
        show_step("Simulating 20 parties with non-IID shards of the UCI handwritten digits")
        show_detail(skew.measure(data).text() + "\n")

    folder = numbered(out or Path("runs", "demo-*"))
    run = try_simulate(plan, data, folder=folder, trackers=[choose_progress(json)], progress=False, baselines=True)
    finish(run, folder, json)
