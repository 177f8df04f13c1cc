"""analytics/study: the heart study of ``examples/study`` on a hub and four nodes, against its simulation.

The time runs from the analyst's ``hansa submit``, through the four owners' ``hansa approve``, to the end of ``hansa fetch``.
"""

from __future__ import annotations

import shutil
import tempfile
import time
from pathlib import Path
from typing import Final

import hansa as hs
from bench.figure import Disagreement, Figure, Figures, Size
from bench.public_data import find_data
from examples.study import network
from hansa.artifacts.result_table import get_answer
from hansa.artifacts.saved_run import read_tail

PLAN: Final = Path(network.__file__).with_name("heart.toml")


def measure(size: Size) -> Figures:
    """Time the whole study once, on nodes that have the default disclosure rules and allow output per site.

    Raises:
        Unavailable: the data is missing.
        Disagreement: the nodes' main model differs from the simulation's.
    """
    hospitals = find_data("heart-disease-4-hospitals")

    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        plan = Path(shutil.copy(PLAN, folder))
        shutil.copytree(hospitals, folder / "data")

        start = time.perf_counter()
        run = hs.simulate(plan, node=PLAN.with_name("node.toml"), progress=False)
        simulated = run.raise_if_failed().results["server"]
        simulation_seconds = time.perf_counter() - start

        with network.start_federation(folder, plan, {"per_site_output": True}) as sites:
            start = time.perf_counter()
            network.run_study(folder, plan, sites, folder / "results")
            network_seconds = time.perf_counter() - start

        printed = get_answer(read_tail(folder / "results").status, "text")

    main_model = str(simulated.tables["main model"]).splitlines()[:10]
    if "\n".join(main_model) not in printed:
        raise Disagreement("the main model differs from the simulation's")
    return [Figure("analytics/study", network_seconds, "s", "the simulation", simulation_seconds)]
