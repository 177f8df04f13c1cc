"""Budgets for what a user waits for at the prompt: a command's imports, a small model's steps, a query, a CSV file."""

import subprocess
import sys

import numpy as np
import pytest

import hansa as hs
from hansa.analytics import Analysis, Correlation, Statistics
from hansa.core.examples import Examples
from hansa.core.learner import LocalWork
from hansa.core.rng import Key
from tests.costs.meter import check_budget, count_calls

HEAVY_LIBRARIES = {"grpc", "jax", "matplotlib", "numba", "pandas", "scipy", "sklearn", "sqlglot", "torch"}
LIST_IMPORTS = """
import atexit, gc, sys
from hansa.cli import main
atexit.register(lambda: print(gc.get_freeze_count(), *sys.modules))
main()
"""


def count_calls_per_unit(prepare, few, many):
    """Return the marginal calls of one unit in the function that ``prepare(units)`` returns."""
    prepare(few)()
    return (count_calls(prepare(many)) - count_calls(prepare(few))) / (many - few)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "arguments"),
    [([], ["explain"]), (["--private"], ["explain"]), ([], ["simulate", "--set", "protocol.rounds=1"])],
)
def test_starter_plans_import_no_heavy_library(tmp_path, options, arguments):
    def run(*words):
        command = [sys.executable, "-c", LIST_IMPORTS, *words, "plan.toml"]
        return subprocess.run(command, cwd=tmp_path, check=True, capture_output=True, encoding="utf-8")

    run("init", *options)
    frozen_objects, *modules = run(*arguments).stdout.splitlines()[-1].split()
    assert "hansa.cli" in modules
    assert not set(modules) & HEAVY_LIBRARIES
    assert int(frozen_objects) > 1000  # the command keeps its imports out of garbage collections


@pytest.mark.slow
def test_default_job_on_a_small_table_imports_no_heavy_library(tmp_path):
    generator = np.random.default_rng(0)
    for site in ("north", "south", "west"):
        x = generator.normal(size=(200, 30)).round(3)
        header = ",".join([*(f"x{column}" for column in range(30)), "ill"])
        np.savetxt(tmp_path / f"{site}.csv", np.c_[x, x[:, 0] > 0], "%g", ",", header=header, comments="")

    for arguments in (["init", "--data", "*.csv", "--target", "ill"], ["simulate", "plan.toml"]):
        command = [sys.executable, "-c", LIST_IMPORTS, *arguments]
        output = subprocess.check_output(command, cwd=tmp_path, encoding="utf-8")
        modules = set(output.splitlines()[-1].split())
        assert "numpy" in modules
        assert not modules & HEAVY_LIBRARIES


def test_calls_per_step_of_parties_with_different_sizes():
    learner = hs.learners.MLP(hidden=(4,), batch_size=2, classes=2)
    datas = [Examples(np.ones((size, 3), np.float32), np.arange(size) % 2) for size in (5, 9, 14)]
    params = learner.init(Key.root(0), datas[0])

    def prepare(steps):
        return lambda: learner.fit_many(params, datas, [LocalWork(steps=steps)] * 3, [Key.root(0)] * 3)

    check_budget(count_calls_per_unit(prepare, 20, 120), 46)


@pytest.mark.slow(except_for=["Statistics"])
@pytest.mark.parametrize("query_type", [Statistics, Correlation])
def test_calls_per_party_of_a_query_on_forty_columns(query_type):
    names = tuple(f"x{column}" for column in range(40))
    plan = hs.Plan(Analysis(query=query_type(names)), aggregation=hs.mean())

    def prepare(parties):
        x = np.random.default_rng(0).normal(size=(50 * parties, 40))
        data = hs.data.arrays(x, np.zeros(len(x), int), features=names).partition(hs.data.IID(), parties=parties)
        return lambda: hs.simulate(plan, data, progress=False)

    check_budget(count_calls_per_unit(prepare, 3, 6), {Statistics: 1200, Correlation: 2400}[query_type])
