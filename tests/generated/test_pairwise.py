"""A covering array over protocol, learner, stage, dtype, source option, runtime and later use.

Each combination meets its oracle or is rejected before round 1. A rejected combination would mask its other pairs, so
the array is built only from the pairs that a plan accepts. ``-s`` shows the share of rejections.
"""

import dataclasses
import functools
import itertools
import random
import warnings

import numpy as np
import pytest

from hansa.artifacts.saved_run import read_run
from hansa.core.pipeline import stages
from hansa.core.privacy.events import Mechanism
from hansa.errors import ConfigError, DataError
from hansa.export import export
from hansa.simulation.simulate import try_simulate
from hansa.testing import loopback
from tests.generated.pairwise_components import (
    ROWS,
    list_names,
    make_columns,
    write_table,
)
from tests.generated.pairwise_plans import DEFAULTS, SLOW_STAGES, SOURCES, load, make_plan

PARTS = 64
"""Building the array is too slow for the collection of tests, so each case checks one part of its rows."""
FIXED_PARTS = 8
MIN_ACCURACY = 0.85
"""FedAvg reaches 1.0 with every classifier here, and chance is 0.5."""


def list_levels():
    return {
        "protocol": [name for name in list_names("protocols") if name != "driver"],  # it has a test of its own below
        "stage": list_names("stages"),
        "learner": list_names("learners"),
        "dtype": ["float32", "float64"],
        "source": list(SOURCES),
        "runtime": ["simulator", "loopback"],
        "use": ["none", "predict", "export", "resume", "warm_start"],
    }


@functools.cache
def is_valid_plan(*parts):
    try:
        with warnings.catch_warnings(action="error"):
            make_plan(*parts)
    except ConfigError, UserWarning:
        return False
    return True


def complete(fixed, levels):
    """Return a combination with the ``fixed`` levels whose plan is valid, or None."""
    for partner in ({}, {"learner": "boosted_trees"}, {"protocol": "boosting"}, {"learner": "torch"}):
        row = DEFAULTS | partner | fixed
        if all(row[factor] in levels[factor] for factor in row) and is_valid(row):
            return row
    return None


def is_valid(row):
    return is_valid_plan(row["protocol"], row["learner"], row["stage"], row["dtype"])


def list_pairs(row):
    return set(itertools.combinations(sorted(row.items()), 2))


def generate(levels, seed=0):
    """Yield (pair, combination) until every pair is covered, greedily; the combination is None for an invalid pair."""
    rng = random.Random(seed)
    values = sorted((factor, level) for factor in levels for level in levels[factor])
    pairs = [pair for pair in itertools.combinations(values, 2) if pair[0][0] != pair[1][0]]
    rng.shuffle(pairs)
    uncovered = set(pairs)
    for pair in pairs:
        if pair not in uncovered:
            continue
        row = complete(dict(pair), levels)
        for factor in [factor for factor in levels if row and factor not in dict(pair)]:
            others = [item for item in row.items() if item[0] != factor]
            gains = {
                level: sum(tuple(sorted([(factor, level), other])) in uncovered for other in others)
                for level in [row[factor], *rng.sample(levels[factor], len(levels[factor]))]
            }
            candidates = (row | {factor: level} for level in sorted(gains, key=gains.get, reverse=True))
            row = next(filter(is_valid, candidates))
        uncovered -= list_pairs(row) if row else {pair}
        yield pair, row


@pytest.fixture(scope="module")
def tables(tmp_path_factory):
    folder = tmp_path_factory.mktemp("pairwise")
    for name, option in SOURCES.items():
        columns = make_columns()
        if "extra" in option:
            columns["extra"] = 1 + np.arange(ROWS) % (3 if name == "weight" else ROWS)
        if name == "ordinal":
            columns["e"] = np.where(columns["e"] > 0, "high", "low")
        if "missing" in option:
            columns["c"][::9] = np.nan
        write_table(folder / f"{name}.csv", columns)
    write_table(folder / "held_out.csv", make_columns(56, seed=1))
    return folder


def simulate(plan, data, tables, **options):
    if hasattr(plan.protocol, "generated"):
        options["public"] = f"csv:{tables}/held_out.csv?target=y&drop=site"
    return try_simulate(plan, data, progress=False, **options)


def measure_accuracy(run):
    """Return the best of the global and the personalized accuracy; for least squares on 0/1 labels, 1 - MSE."""
    metrics = run.metrics
    scores = [value for name, value in metrics.items() if name.endswith("accuracy") and "train" not in name]
    return max(scores or [1 - value for name, value in metrics.items() if name.endswith("mse")])


def is_random(plan):
    return any(isinstance(stage, Mechanism) or hasattr(stage, "noise") for stage in stages(plan.aggregation))


def is_repeatable(plan):
    return not is_random(plan) and not plan.aggregation.is_secure


def check_predict(row, run, tables, folder):
    file, party = tables / f"{row['source']}.csv", "" if has_global_model(run) else "p0"
    predictions = run.predict(file, party=party)
    assert predictions == read_run(run.folder).predict(file, run.plan.learner, party=party)
    if measure_accuracy(run) == 1 and not is_random(run.plan):
        assert np.mean(np.rint(np.array(predictions, float)) == make_columns()["y"]) > MIN_ACCURACY


def has_global_model(run):
    return run.params is not None and not any(spec.role == "local" for spec in run.plan.list_tensors(run.params))


def check_export(row, run, tables, folder):
    import onnxruntime

    artifact, file = run.artifact(party="" if has_global_model(run) else "p0"), tables / f"{row['source']}.csv"
    export(artifact, folder / "model.onnx")
    session = onnxruntime.InferenceSession(folder / "model.onnx")
    (features,) = session.get_inputs()
    x = artifact.transform(file, scale=False).astype(np.float64 if "double" in features.type else np.float32)
    outputs, expected = session.run(None, {features.name: x})[-1], np.array(artifact.predict(file), float)
    labels = outputs.argmax(1) if outputs.shape[1:] == (2,) else outputs.ravel() > 0.5
    assert np.mean(labels == expected) > 0.98  # a row on the boundary may round either way


def check_resume(row, run, tables, folder):
    data = load(tables, row["source"])
    again = simulate(run.plan, data, tables, amnesia=True).raise_if_failed()
    resumed = simulate(run.plan, data, tables, folder=run.folder, resume=True).raise_if_failed()
    if run.params is not None:
        np.testing.assert_array_equal(resumed.params.flat, run.params.flat)
        if is_repeatable(run.plan):
            np.testing.assert_allclose(again.params.flat, run.params.flat, atol=1e-6)


def check_warm_start(row, run, tables, folder):
    plan, data = dataclasses.replace(run.plan, inputs={"model": "run:first"}), load(tables, row["source"])
    warm = simulate(plan, data, tables, inputs={"model": run}).raise_if_failed()
    if run.params is not None and is_repeatable(plan):  # the same seed would repeat a run that ignored its input
        assert not np.array_equal(warm.params.flat, run.params.flat), "the input is ignored"


def check_loopback(row, run, tables, folder):
    if hasattr(run.plan.protocol, "generated"):  # the loopback nodes have no public data
        return
    results = loopback.run(run.plan, load(tables, row["source"]), folder / "network")
    is_synchronous = not any(
        role.continuous or role.peers
        for role in run.plan.protocol.roles(run.plan.learner, run.plan.aggregation).values()
    )
    if is_repeatable(run.plan) and is_synchronous and run.params is not None:
        np.testing.assert_allclose(results["server"].flat, run.params.flat, atol=2e-2)


USES = {"predict": check_predict, "export": check_export, "resume": check_resume, "warm_start": check_warm_start}


def check(row, tables, folder):
    """Check a combination's oracles, and return why it, or its later use, was rejected; empty if neither was."""
    plan = make_plan(row["protocol"], row["learner"], row["stage"], row["dtype"])
    with warnings.catch_warnings(record=True, action="always") as caught:
        try:
            run = simulate(
                plan, load(tables, row["source"]), tables, folder=folder / "run" if row["use"] != "none" else None
            )
        except (ConfigError, DataError) as error:
            return str(error)
        if (
            "raise clip_norm" in run.cause
        ):  # boosting sends sums, which cannot be clipped; it reports a bound that binds
            return run.cause
        if isinstance(run.error, ConfigError) and not any(record.round for record in run.history):
            return run.cause
        assert run.status == "completed" and not run.failures, run.cause or run.failures
        is_announced = any("accuracy" in str(warning.message) for warning in caught)
        if not is_announced and not is_random(plan) and row["stage"] not in SLOW_STAGES:
            assert measure_accuracy(run) >= MIN_ACCURACY, f"accuracy {measure_accuracy(run):.2f} without a warning"
        if row["dtype"] == "float64" and run.params is not None:
            assert run.params.flat.dtype == np.float64
        if row["runtime"] == "loopback":
            check_loopback(row, run, tables, folder)
        try:
            USES.get(row["use"], lambda *_: None)(row, run, tables, folder)
        except ConfigError as error:
            return str(error)
    return ""


def check_all(generated, tables, folder):
    """Check the combinations in order, and report all that fail."""
    faults = []
    rejected = 0
    count = 0
    for count, (_, row) in enumerate(generated, 1):
        (folder / str(count)).mkdir()
        try:
            rejected += row is None or bool(check(row, tables, folder / str(count)))
        except Exception as error:
            faults.append(f"{' '.join(row.values())}: {type(error).__name__}: {str(error)[:300]}")

    print(f"\n{count} combinations, {rejected / count:.0%} rejected before round 1")  # noqa: T201
    assert not faults, "\n".join(faults)
    assert rejected < count


@pytest.fixture(scope="module")
def covering_array():
    return list(generate(list_levels()))


@pytest.mark.slow
@pytest.mark.grid(cover=[lambda part: part if part < FIXED_PARTS else None])
@pytest.mark.parametrize("part", range(PARTS))
def test_covering_array(covering_array, part, tables, tmp_path):
    check_all(covering_array[part::PARTS], tables, tmp_path)


DRIVER_LEVELS = [
    (factor, level)
    for factor, levels in list_levels().items()
    if factor not in ("protocol", "runtime")  # over a network, a driver needs a coordinator
    for level in levels
]
REJECTED_BY_DRIVER = {"gaussian", "dp_ftrl", "two_server_sum", "encrypted_sum", "verifiable_sum"}
"""The server's own noise protects nobody from a driver, and the parties can hold it only to ``secure_sum``."""


@pytest.mark.slow
@pytest.mark.parametrize(("factor", "level"), DRIVER_LEVELS)
def test_driver_works_wherever_fedavg_does(factor, level, tables, tmp_path):
    def find_rejection(protocol):
        folder = tmp_path / protocol
        folder.mkdir()
        try:
            return check(DEFAULTS | {"protocol": protocol, factor: level}, tables, folder)
        except ConfigError as error:
            return str(error)

    rejection = find_rejection("driver")
    if level in REJECTED_BY_DRIVER:
        assert rejection
    elif rejection:
        assert find_rejection("fedavg"), rejection


def test_array_covers_every_pair():
    levels = {factor: [DEFAULTS[factor], *values[:2]] for factor, values in list_levels().items()}
    levels = {factor: list(dict.fromkeys(values)) for factor, values in levels.items()}
    levels |= {"learner": ["mlp", "softmax"]}
    covered = set().union(*(list_pairs(row) if row else {pair} for pair, row in generate(levels)))
    assert len(covered) == sum(len(a) * len(b) for a, b in itertools.combinations(levels.values(), 2))


@pytest.mark.slow
@pytest.mark.parametrize(
    "changes",
    [
        {"source": "weight", "stage": "secure_sum", "use": "predict"},
        {"protocol": "fedprox", "learner": "softmax", "source": "standardize", "use": "export"},
        {"protocol": "scaffold", "dtype": "float64", "source": "split_by", "use": "resume"},
        {"protocol": "fedadam", "stage": "top_k", "source": "test", "use": "warm_start"},
        {"protocol": "ditto", "stage": "median", "source": "ids", "use": "predict"},
        {"protocol": "boosting", "learner": "boosted_trees", "source": "keep", "use": "predict"},
        {"protocol": "boosting", "learner": "boosted_trees", "source": "weight", "use": "resume"},
        {"protocol": "d_psgd", "source": "impute", "use": "resume"},
    ],
    ids=lambda changes: "-".join(changes.values()),
)
def test_ordinary_combination_works(changes, tables, tmp_path):
    assert not check(DEFAULTS | changes, tables, tmp_path)
