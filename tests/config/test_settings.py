"""Type checking and coercion of component settings."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import numpy as np
import pytest

import hansa as hs
from hansa.config.registry import GROUPS, find, names
from hansa.config.settings import settings
from hansa.errors import ConfigError, DataError
from hansa.learners import Softmax

WRONG_TYPES: dict[str, tuple[Any, str]] = {
    "fractional cohort": (lambda: hs.FedAvg(rounds=1, cohort=0.5), "cohort must be an integer, not 0.5"),  # type: ignore[arg-type]
    "a word as the cohort": (lambda: hs.FedAvg(rounds=1, cohort="half"), "not 'half' .the number of clients per round"),  # type: ignore[arg-type]
    "half a round": (lambda: hs.FedProx(rounds=2.5, cohort=1, mu=0.1), "FedProx.rounds must be an integer"),  # type: ignore[arg-type]
    "bool as integer": (lambda: hs.Evaluation(every=True), "Evaluation.every must be an integer, not True"),
    "string as number": (lambda: hs.FedAvg(rounds=1, cohort=1, deadline="10"), "FedAvg.deadline must be a number"),  # type: ignore[arg-type]
    "a metric for a rule": (lambda: hs.FedAvg(rounds=1, cohort=1, stop="loss"), "FedAvg.stop must be an EarlyStopping"),  # type: ignore[arg-type]
    "a class for a value": (lambda: hs.FedAvg(rounds=1, cohort=1, stop=hs.EarlyStopping), "write EarlyStopping"),  # type: ignore[arg-type]
    "a seed with a fraction": (lambda: plan(seed=1.5), "Plan.seed must be an integer, not 1.5"),
    "a learner's class": (lambda: plan(learner=Softmax), r"the class Softmax; write Softmax\(...\)"),
    "a model of another library": (
        lambda: plan(learner=type("SVC", (), {"__module__": "sklearn.svm"})()),
        r"write hs.learners.Sklearn\(...\)",
    ),
    "a protocol's class": (lambda: plan(protocol=hs.FedAvg), r"not the class FedAvg; write FedAvg\(...\)"),
    "an aggregation's function": (lambda: plan(aggregation=hs.mean), r"write mean\(...\)"),
    "stages in a list": (lambda: plan(aggregation=[hs.clip(1.0), hs.mean()]), r"join its stages with \|"),
    "another name of workers": (
        lambda: hs.simulate(plan(), hs.data.arrays([[1]], [0]), n_workers=2),
        "did you mean 'workers'",
    ),
    "workers as string": (lambda: hs.Simulation(workers="2"), "Simulation.workers must be an integer"),  # type: ignore[arg-type]
}


def plan(**changes: Any) -> hs.Plan:
    return hs.Plan(**{"protocol": hs.FedAvg(rounds=1, cohort=1), "learner": Softmax(), **changes})


@pytest.mark.parametrize("case", WRONG_TYPES)
def test_wrong_type_gives_one_line_error(case: str) -> None:
    construct, message = WRONG_TYPES[case]
    with pytest.raises(ConfigError, match=message) as raised:
        construct()
    assert "\n" not in str(raised.value)


def test_numpy_scalars_give_same_digest() -> None:
    plain = hs.Plan(hs.FedAvg(rounds=3, cohort=2, deadline=5.0), Softmax(optimizer=hs.SGD(0.5), batch_size=8), seed=4)
    protocol = hs.FedAvg(rounds=np.int64(3), cohort=np.arange(3)[2], deadline=5)  # type: ignore[arg-type]
    learner = Softmax(optimizer=hs.SGD(np.float32(0.5)), batch_size=np.int32(8))  # type: ignore[arg-type]
    swept = hs.Plan(protocol, learner, seed=np.int64(4))  # type: ignore[arg-type]
    assert swept == plain and swept.digest == plain.digest and swept.to_toml() == plain.to_toml()


def test_every_setting_is_documented() -> None:
    for group in set(GROUPS) - {"metrics"}:  # a metric has none
        for name in names(group):
            for setting in settings(find(group, name)):
                assert setting.about, f"{group}: {name}: the docstring does not state the meaning of {setting.name}"


def test_unpartitioned_data_is_rejected_with_hint() -> None:
    x, y = np.eye(4), np.array([0, 1, 0, 1])
    dataset = hs.data.arrays(x, y)
    for data, message in (
        (dataset, r"arrays is not partitioned among parties; call data.partition"),
        ((x, y), r"hs.data.from_parties"),
        ({"a": (x, y)}, r"hs.data.from_parties"),
    ):
        with pytest.raises(DataError, match=message):
            hs.simulate(plan(), data)  # type: ignore[arg-type]
    with pytest.raises(ConfigError, match=r"call simulate\(plan, data\)"):
        hs.simulate(dataset, plan())  # type: ignore[arg-type]
    with pytest.raises(DataError, match="got the class IID"):
        dataset.partition(hs.data.IID, parties=2)  # type: ignore[arg-type]


def test_party_column_needs_no_partitioner() -> None:
    table = hs.data.arrays(np.eye(4), [0, 1, 0, 1], columns={"ward": ["a", "b", "b", "a"]})
    run = hs.simulate(plan(protocol=hs.FedAvg(rounds=1, cohort=2)), replace(table, party="ward"), record=("a",))
    assert run.status == "completed" and run.view("a").messages


def test_common_torch_errors_have_hints() -> None:
    torch = pytest.importorskip("torch")

    def net() -> Any:
        return torch.nn.Linear(4, 2)

    parties = hs.data.arrays(np.eye(4), [0, 1, 0, 1]).partition(hs.data.IID(), parties=2)
    with pytest.raises(ConfigError, match=r"write CrossEntropyLoss\(\)"):
        hs.learners.Torch(model=net, loss=torch.nn.CrossEntropyLoss)
    with pytest.raises(ConfigError, match="'xpu' is not available"):
        hs.simulate(plan(learner=hs.learners.Torch(model=net, device="xpu")), parties)
    with pytest.raises(DataError, match="detach"):
        hs.data.arrays(net().weight, [0, 1])
