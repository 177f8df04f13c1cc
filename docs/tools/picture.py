"""Draws the README's figure: what twenty small parties gain from federating, each on its own test rows.

``python docs/tools/picture.py`` runs it and writes ``docs/images/run.svg``. It is the run of ``hansa demo --simulate``.
"""

from __future__ import annotations

from pathlib import Path
from typing import Final

import hansa as hs

FILE: Final = Path(__file__).parents[1] / "images" / "run.svg"


def draw() -> str:
    """Return the figure for an MLP trained by twenty parties with mild label skew."""
    data = hs.data.load("sklearn:digits").partition(hs.data.Dirichlet(alpha=1.0), parties=20, seed=0)
    learner = hs.learners.MLP(hidden=(64,), optimizer=hs.SGD(0.1), batch_size=10)
    run = hs.simulate(hs.Plan(hs.FedAvg(rounds=60, cohort=20), learner), data, seed=7, baselines=True)
    assert run.gains is not None
    return run.gains.plot()


if __name__ == "__main__":
    FILE.write_text(draw(), encoding="utf-8")
