"""The trial of a strategy finds the sum that each metric needs, or names the metric for which there is none."""

import logging
import time
import warnings
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest

pytestmark = pytest.mark.slow
NAMES = ["hits", "rate", "cells[0]", "cells[1]"]


@pytest.fixture(autouse=True)
def flwr():
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        pytest.importorskip("flwr")
        yield


class Requested(Exception):
    pass


def find_totals(aggregate, *, last_names=NAMES, has_strategy=True):
    """Return the totals that the driver asks of three parties for this aggregation of metrics, and its notes."""
    from flwr.app import ArrayRecord, ConfigRecord, Message, MetricRecord, RecordDict

    from hansa.client.driver.flower.aggregates import AggregateExchange
    from hansa.client.driver.flower.server import make_context

    def aggregate_evaluate(round, replies):
        records = [reply.content["metrics"] for reply in replies]
        columns = {name: np.array([own.get(name, np.nan) for own in records]) for name in records[0]}
        result = aggregate(SimpleNamespace(n=columns["num-examples"], **columns))
        return None if result is None else MetricRecord({"result": np.asarray(result, float).tolist()})

    def call(method, **arguments):
        if method == "sum_metrics":
            raise Requested(arguments["totals"])
        if method == "log":
            return notes.append(arguments["note"])
        pending = {"metrics": {"a": NAMES, "b": NAMES, "c": last_names}}
        return {"invited": ["a", "b", "c"], "pending": pending}

    notes = []
    make_context(1, {})
    keys = {"arrays_key": "arrays", "config_key": "config", "weight_key": "num-examples"}
    start = {"keys": keys, "visibility": "sums", "assume_averaging": False}
    exchange = AggregateExchange(SimpleNamespace(call=call), {2: "a", 3: "b", 4: "c"}, start)
    content = RecordDict({"arrays": ArrayRecord([np.zeros(2)]), "config": ConfigRecord()})

    # The exchange finds the strategy among its callers' variables.
    strategy = SimpleNamespace(aggregate_train=None, aggregate_evaluate=aggregate_evaluate) if has_strategy else None  # noqa: F841
    with pytest.raises(Requested) as requested:
        exchange.send([Message(content, node, "evaluate") for node in (2, 3, 4)], None)
    return requested.value.args[0], notes


SUPPORTED = {
    "weighted mean": (lambda m: np.average(m.rate, weights=m.n), []),
    "perplexity": (lambda m: np.exp(np.average(m.rate, weights=m.n)), []),
    "duration": (lambda m: -time.time() + time.time(), []),
    "accuracy from counts": (lambda m: m.hits.sum() / m.n.sum(), ["hits"]),
    "truncated counts": (lambda m: 1 / sum(map(int, m.hits)), ["hits"]),
    "rounded plain mean": (lambda m: round(min(m.rate.mean(), 1.0), 2), ["rate"]),
    "ratio of counts": (lambda m: m.hits.sum() / (m.hits + m.rate).sum(), ["hits", "rate"]),
    "list": (lambda m: m.cells.sum(axis=0) * np.average(m.rate, weights=m.n), ["cells[0]", "cells[1]"]),
    "only printed": (lambda m: print(f"{m.hits.sum() / m.n.sum():.3f}"), ["hits"]),  # noqa: T201
    "only logged": (lambda m: logging.getLogger("app").warning("%.3f", m.rate.mean()), ["rate"]),
}


@pytest.mark.parametrize(("aggregate", "totals"), SUPPORTED.values(), ids=SUPPORTED)
def test_only_the_needed_sum_is_requested(aggregate, totals):
    assert find_totals(aggregate) == (totals, [])


UNSUPPORTED = {
    "maximum": (lambda m: m.rate.max(), "'rate'"),
    "median": (lambda m: np.median(m.rate), "'rate'"),
    "deviation": (lambda m: m.hits.std(), "'hits'"),
    "mean of ratios": (lambda m: np.mean(m.hits / m.n), "'hits'"),
    "both means": (lambda m: [m.rate.mean(), np.average(m.rate, weights=m.n)], "'rate'"),
    "weighted by a metric": (lambda m: np.average(m.hits, weights=m.rate), "'hits'"),
    "maximum in a list": (lambda m: m.cells[:, 1].max(), "'cells'"),
    "largest node": (lambda m: m.n.max(), "number of examples"),
    "missing metric": (lambda m: m.device, "device"),
}


@pytest.mark.parametrize(("aggregate", "name"), UNSUPPORTED.values(), ids=UNSUPPORTED)
def test_metric_that_no_sum_gives_is_named(aggregate, name):
    from hansa.client.driver.flower.trial import NeedsSingleReplies

    with pytest.raises(NeedsSingleReplies, match=name):
        find_totals(aggregate)


def test_metric_that_a_party_lacks_is_tried_as_such():
    from hansa.client.driver.flower.trial import NeedsSingleReplies

    assert find_totals(lambda m: np.nanmean(m.hits), last_names=NAMES[1:]) == (["hits"], [])
    with pytest.raises(NeedsSingleReplies, match="'hits'"):
        find_totals(lambda m: np.nansum(m.hits * m.n) / m.n.sum(), last_names=NAMES[1:])


def test_loop_without_a_strategy_is_stopped():
    from hansa.client.driver.flower.trial import NeedsSingleReplies

    with pytest.raises(NeedsSingleReplies, match=r"'hits'.*assume_averaging"):
        find_totals(None, has_strategy=False)


def test_trial_leaves_no_file_and_warns_of_a_wrong_one(tmp_path):
    def aggregate(metrics):
        Path(tmp_path, "best.txt").write_text(str(metrics.rate.max()))
        print("a row", file=table, flush=True)
        return np.average(metrics.rate, weights=metrics.n)

    with (tmp_path / "table.txt").open("w") as table:
        totals, (note,) = find_totals(aggregate)

    assert totals == []
    assert "'rate'" in note
    assert {path.name: path.read_text() for path in tmp_path.iterdir()} == {"table.txt": ""}
