"""Plans are equal whether written in TOML or Python, and all errors in a file are reported at once with their lines."""

from __future__ import annotations

import hashlib
import json
import re
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

import hansa as hs
from hansa import data, learners
from hansa.errors import ConfigError, PlanError
from hansa.horizontal.engine.sampling import Fixed, Poisson, Uniform, Weighted
from hansa.horizontal.fedbuff import FedBuff, Staleness
from hansa.horizontal.optimization.fedopt import FedAdam
from hansa.horizontal.optimization.fedprox import FedProx
from hansa.learners import schedules
from hansa.plan import DataSpec, Plan, parse, plain
from hansa.simulation import Simulation

positive = st.floats(1e-6, 1e6)
fractions = st.floats(0.01, 1.0)
counts = st.integers(1, 1000)
words = st.text(st.characters(blacklist_categories=["Cs"]), max_size=12)

samplings = st.one_of(
    st.just(Uniform()),
    st.just(Poisson()),
    st.builds(Weighted, st.lists(positive, min_size=1, max_size=3).map(tuple)),
    st.builds(Fixed, st.lists(words.filter(bool), min_size=1, max_size=3, unique=True).map(tuple)),
)
evaluations = st.builds(hs.Evaluation, st.integers(0, 9), st.integers(0, 99), st.integers(0, 9))
stops = st.builds(
    hs.EarlyStopping, words, st.none() | st.floats(-10, 10), st.none() | counts, st.sampled_from(["auto", "max", "min"])
)
settings = {
    "rounds": counts,
    "cohort": counts,
    "sampling": samplings,
    "evaluation": evaluations,
    "stop": stops,
    "quorum": fractions,
}
protocols = st.one_of(
    st.builds(hs.FedAvg, server_learning_rate=positive, over_selection=st.floats(1, 9), **settings),
    st.builds(FedProx, mu=st.floats(0, 1e-6), deadline=positive, **settings),  # rejected if mu times a learning rate reaches 2
    st.builds(FedAdam, server_learning_rate=positive, missed_quorum=st.sampled_from(["stop", "skip"]), **settings),
    st.integers(1, 9).flatmap(
        lambda buffer: st.builds(
            FedBuff, rounds=counts, concurrency=st.integers(buffer, 99), buffer_size=st.just(buffer),
            staleness=st.builds(Staleness, st.sampled_from(["polynomial", "hinge"]), positive),
        )
    ),
)  # fmt: skip
overs = st.sampled_from(["rounds", "epochs", "steps"])
lr_schedules: st.SearchStrategy[Any] = st.one_of(
    st.just(schedules.Constant()),
    st.builds(schedules.Exponential, fractions, overs),
    st.builds(schedules.StepDecay, st.integers(1, 50), fractions, overs),
)
optimizers = st.one_of(
    st.builds(hs.SGD, positive, momentum=st.floats(0, 0.99), schedule=lr_schedules),
    st.builds(hs.Adam, positive, schedule=lr_schedules),
    st.builds(hs.AdamW, positive),
)
some_learners = st.one_of(
    st.builds(learners.Softmax, st.none() | st.integers(2, 50), optimizers, counts, counts, st.floats(0, 1)),
    st.builds(learners.Linear, optimizers, counts, counts),
    st.builds(
        learners.MLP, hidden=st.lists(st.integers(1, 99), min_size=1, max_size=3).map(tuple), optimizer=optimizers
    ),
)
aggregations = st.one_of(
    st.just(hs.mean()),
    st.just(hs.mean("uniform")),
    st.builds(lambda bound: hs.clip(bound) | hs.mean(), positive),
)
partitions = st.one_of(
    st.none(),
    st.just(data.IID()),
    st.builds(data.Dirichlet, positive),
    st.builds(data.LabelLimited, st.integers(1, 9)),
    st.just(data.QuantitySkew()),
    st.builds(data.ByColumn, words.filter(bool)),
)
specs = st.none() | st.builds(
    DataSpec, words.filter(bool), partitions, st.none() | counts, st.floats(0, 0.99), st.integers(0, 2**60),
    st.dictionaries(words, st.one_of(st.integers(-5, 5), words, st.booleans(), st.lists(st.integers(0, 5), max_size=3)), max_size=3),
)  # fmt: skip
plans = st.builds(Plan, protocols, some_learners, aggregations, st.integers(-(2**62), 2**62), words, specs)


@pytest.mark.slow
@given(plans)
def test_toml_round_trip(plan: Plan) -> None:
    text = plan.to_toml()
    again, tables = parse(text, {})
    assert again == plan and not tables
    assert again.digest == plan.digest
    assert again.to_toml() == text


@pytest.mark.slow
@given(plans, plans)
def test_digests_are_equal_iff_plans_are(first: Plan, second: Plan) -> None:
    assert (first.digest == second.digest) == (first == second)
    assert re.fullmatch("[0-9a-f]{64}", first.digest)


@pytest.mark.slow
@given(plans, st.integers(0, 9))
def test_digest_depends_on_seed_but_not_formatting(plan: Plan, seed: int) -> None:
    assert (plan.with_seed(seed).digest == plan.digest) == (plan.seed == seed)
    loose = "# a comment\n\n" + plan.to_toml().replace("\n", "\n\n# another\n")
    assert parse(loose, {})[0].digest == plan.digest


def test_digest_covers_every_setting() -> None:
    plan = Plan(hs.FedAvg(rounds=5, cohort=2), learners.Softmax(), hs.clip(1.0) | hs.mean(), seed=7, name="a")
    assert plain(plan) == {
        "name": "a",
        "seed": 7,
        "protocol": {"name": "fedavg", "rounds": 5, "cohort": 2, "evaluation": {"pool_scores": True}},
        "learner": {"name": "softmax"},
        "aggregation": [{"name": "clip", "clip_norm": 1.0, "reports_clipping": True}, {"name": "mean"}],
        "preparation": {"missing": "auto", "standardize": "auto", "split_key": "site+content"},
    }

    canonical = json.dumps(plain(plan, defaults=True), sort_keys=True, separators=(",", ":"))
    assert plan.digest == hashlib.sha256(canonical.encode()).hexdigest()


def test_defaults_may_be_explicit_or_omitted() -> None:
    explicit = VALID_PLAN.replace('name = "fedavg"', 'name = "fedavg"\nquorum = 0.66\nover_selection = 1.0\nstop = {}')
    assert parse(explicit, {})[0].digest == parse(VALID_PLAN, {})[0].digest

    default_stages = (
        'name = "clip"\nclip_norm = 1e12\nreports_clipping = false\n'
        '[[aggregation]]\nname = "secure_sum"\nweights = "examples"\n'
    )
    stated, _ = parse(VALID_PLAN.replace('name = "mean"\n', default_stages), {})
    omitted, _ = parse(VALID_PLAN.replace('[[aggregation]]\nname = "mean"\n', ""), {})
    assert stated.digest == omitted.digest


VALID_PLAN = """name = "sound"
seed = 7

[protocol]
name = "fedavg"
rounds = 5
cohort = 2

[learner]
name = "softmax"
optimizer = { name = "sgd", learning_rate = 0.05 }

[[aggregation]]
name = "mean"
"""


def parse_errors(text: str, tables: dict[str, type] | None = None) -> list[str]:
    with pytest.raises(PlanError) as caught:
        parse(text, tables or {}, "plan.toml")
    return list(caught.value.mistakes)


def test_all_errors_are_reported_with_lines() -> None:
    text = """name = 3
seed = "seven"
sead = 7

[protocol]
name = "fedvag"
rounds = 5

[learner]
name = "softmax"
batch_size = "ten"
epoch = 2
optimizer = { name = "sdg", learning_rate = 0.05 }

[[aggregation]]
name = "clip"
clip_norm = -1.0

[[aggregation]]
name = "maen"

[data]
source = 5
partition = { name = "dirichlet", alfa = 0.3 }
parties = 2.5

[simulation]
workers = -1
"""
    errors = parse_errors(text, {"simulation": Simulation})
    expected = [
        r"line 1: \[name\] expected 'str'",
        r"line 2: \[seed\] expected 'int'",
        r"line 3: \[sead\].*did you mean 'seed'",
        r"line 6: \[protocol.name\].*'fedvag'.*did you mean 'fedavg'",
        r"line 11: \[learner.batch_size\] expected 'int'",
        r"line 12: \[learner.epoch\].*did you mean 'epochs'",
        r"line 13: \[learner.optimizer.name\].*'sdg'.*did you mean 'sgd'",
        r"line 15: \[aggregation\[0\]\] clip: clip_norm must be at least 1e-30, not -1",
        r"line 20: \[aggregation\[1\].name\].*'maen'.*did you mean 'mean'",
        r"line 23: \[data.source\] expected 'str'",
        r"line 2[45]: \[data",
        r"line 25: \[data.parties\] expected 'int",
        r"line 2[78]: \[simulation\] simulation: workers must be 0",
    ]
    for pattern in expected:
        assert any(re.search(pattern, error) for error in errors), (pattern, errors)
    lines = [int(re.match(r"line (\d+)", error)[1]) for error in errors]  # type: ignore[index]
    assert lines == sorted(lines)
    with pytest.raises(PlanError) as caught:
        parse(text, {"simulation": Simulation}, "my.toml")
    assert all(line.startswith("my.toml: line ") for line in str(caught.value).splitlines())


@pytest.mark.parametrize(
    ("old", "new", "pattern"),
    [
        ("rounds = 5", "rounds = 0", r"line 4.*rounds must be at least 1, not 0"),
        ("rounds = 5", "rounds = 5.5", r"line 6: \[protocol.rounds\] expected 'int', got 'float'"),
        ("rounds = 5", 'rounds = "5"', r"line 6: \[protocol.rounds\] expected 'int', got 'str'"),
        ("rounds = 5", "rounds = true", r"line 6: \[protocol.rounds\] expected 'int', got 'bool'"),
        ("rounds = 5", "rounds = [5]", r"line 6: \[protocol.rounds\] expected 'int', got 'array'"),
        ('"fedavg"', '"hierarchical"', r"line 4: \[protocol\] 'hierarchical' needs the setting 'edges'"),
        ("cohort = 2", "cohort = -2", r"cohort must be at least 1"),
        ("cohort = 2", "cohort = 2\nquorum = 1.5", r"quorum must be a fraction"),
        ("cohort = 2", "cohort = 2\ndeadline = inf", r"deadline must be a positive number"),
        ("cohort = 2", "cohort = 2\nsampling = 'unifrom'", r"line 8.*'unifrom'.*did you mean 'uniform'"),
        ("cohort = 2", "cohort = 2\nsampling = 3", r"line 8: \[protocol.sampling\] expected a name"),
        ("cohort = 2", "cohort = 2\nsampling = {name = 'weighted', weights = [1, -1]}", r"every weight must be"),
        (
            "cohort = 2",
            "cohort = 2\nsampling = {name = 'weighted', weights = [1, 'x']}",
            r"weights\[1\]\] expected 'float'",
        ),
        ("cohort = 2", "cohort = 2\nstop = {patiense = 3}", r"line 8.*'patiense'; did you mean 'patience'"),
        ("cohort = 2", "cohort = 2\nmissed_quorum = 'wait'", r"line 8: \[protocol.missed_quorum\]"),
        ('name = "softmax"', 'name = "sofmax"', r"line 10: .*no learner is named 'sofmax'; did you mean 'softmax'"),
        ('name = "softmax"', "classes = 3", r"line 9: \[learner\] expected a name"),
        ("learning_rate = 0.05", "learning_rate = -0.05", r"line 11.*learning_rate"),
        ("learning_rate = 0.05", "learning_rate = nan", r"line 11.*learning_rate"),
        ("learning_rate = 0.05", "learning_rate = 'fast'", r"line 11.*learning_rate"),
        ('[[aggregation]]\nname = "mean"', 'aggregation = "mean"', r"line 13: \[.*aggregation"),
        ('[[aggregation]]\nname = "mean"', "[[aggregation]]\nweights = 'examples'", r"a stage needs a name; write"),
        ('[[aggregation]]\nname = "mean"', "[[aggregation]]\nname = 'mean'\nweights = 'size'", r"weights"),
        (
            '[learner]\nname = "softmax"\n',
            '[lerner]\nname = "softmax"\n',
            r"line 9: \[lerner\].*did you mean 'learner'",
        ),
        (
            '[protocol]\nname = "fedavg"',
            '[protocol]\nname = "hansa.horizontal.optimization.fedavg:FedAvg"',
            r"no protocol is named",
        ),
        ('[protocol]\nname = "fedavg"', '[protocol]\nname = ""', r"no protocol is named ''"),
    ],
)
def test_error_names_its_location(old: str, new: str, pattern: str) -> None:
    assert old in VALID_PLAN
    errors = parse_errors(VALID_PLAN.replace(old, new))
    assert any(re.search(pattern, error) for error in errors), errors
    assert all("\n" not in error and "Traceback" not in error for error in errors)


@pytest.mark.parametrize(
    "text",
    ["", "[protocol", "a = ", "\x00", "[protocol]\n[protocol]\n", "name = 'a'\nname = 'b'", "protocol = 3", "= 1"],
)
def test_rejects_invalid_plan(text: str) -> None:
    assert parse_errors(text)


@pytest.mark.slow
@given(st.text(max_size=60))
def test_fuzz_parser_with_arbitrary_text(text: str) -> None:
    try:
        parse(text, {"simulation": Simulation})
    except PlanError:
        return


@pytest.mark.slow
@given(st.data())
def test_fuzz_parser_with_mutated_plans(draws: st.DataObject) -> None:
    text = draws.draw(plans).to_toml()
    for _ in range(draws.draw(st.integers(1, 3))):
        index = draws.draw(st.integers(0, len(text) - 1))
        text = (
            text[:index]
            + draws.draw(
                st.sampled_from(
                    ["", "x", "0", "-", '"', "[", "]", "{", "}", "=", "\n", ".", "'", "inf", "nan", "[]", "{}", "true"]
                )
            )
            + text[index + 1 :]
        )
    try:
        plan, _ = parse(text, {})
    except PlanError:
        return
    assert parse(plan.to_toml(), {})[0].digest == plan.digest


def test_unreadable_file_is_named(tmp_path: Path) -> None:
    for path in (tmp_path / "none.toml", tmp_path):
        with pytest.raises(PlanError, match=re.escape(str(path))):
            Plan.load(path)
    binary = tmp_path / "binary.toml"
    binary.write_bytes(b"\xff\xfe\x00")
    with pytest.raises(PlanError, match="binary"):
        Plan.load(binary)


def test_extra_tables_are_parsed_separately() -> None:
    plan, tables = parse(VALID_PLAN + "\n[simulation]\nworkers = 2\n", {"simulation": Simulation})
    assert tables == {"simulation": Simulation(workers=2)}
    assert plan == parse(VALID_PLAN, {})[0]


def test_all_wrongly_typed_parts_are_reported() -> None:
    wrong: Any = Plan
    with pytest.raises(PlanError) as caught:
        wrong(protocol="fedavg", learner=3, aggregation=hs.clip(1.0))
    assert len(caught.value.mistakes) == 3
    assert issubclass(PlanError, ConfigError)


def federation(parties: int = 5) -> data.FederatedData:
    rng = np.random.default_rng(0)
    return data.arrays(rng.normal(size=(60, 3)), rng.integers(0, 3, size=60)).partition(data.IID(), parties=parties)


@pytest.mark.parametrize(
    ("change", "pattern"),
    [
        ({"protocol": hs.FedAvg(rounds=1, cohort=6)}, "cohort of 6 is larger than the population of 5"),
        ({"learner": learners.Softmax(classes=2)}, "label"),
        ({"learner": learners.MLP(classes=2)}, "label"),
    ],
)
def test_data_mismatch_is_reported_before_the_run(change: dict[str, Any], pattern: str) -> None:
    parts: dict[str, Any] = {"protocol": hs.FedAvg(rounds=1, cohort=2), "learner": learners.Softmax(), **change}
    started: list[Any] = []
    with pytest.raises(ConfigError, match=pattern):
        hs.simulate(Plan(**parts), federation(), trackers=[StartTracker(started)])
    assert not started


@dataclass
class StartTracker:
    """A tracker that records that a run has started."""

    seen: list[Any]

    def begin(self, info: Any) -> None:
        self.seen.append(info)

    def round(self, record: Any) -> None:
        pass

    def end(self, end: Any) -> None:
        pass


@pytest.mark.parametrize(
    ("changes", "pattern"),
    [
        ({"workers": -1}, "workers"),
        ({"threads": 0}, "threads"),
        ({"checkpoint_every": -1}, "checkpoint_every"),
        ({"on_failure": "ignore"}, "on_failure"),
        ({"record": ("nobody",)}, "no party is named 'nobody'"),
        ({"workrs": 2}, "workrs"),
        (
            {"faults": hs.simulation.FaultPlan(crashes=(hs.simulation.Crash("clint-1", 1.0),))},
            "no party is named 'clint-1'",
        ),
        (
            {"faults": hs.simulation.FaultPlan(partitions=(hs.simulation.NetworkPartition(("x",), 0.0, 1.0),))},
            "no party is named 'x'",
        ),
        ({"faults": hs.simulation.FaultPlan(drop=0.5, only=("TrainTsk",))}, "did you mean 'TrainTask'"),
        ({"devices": hs.simulation.Devices(named={"y": hs.simulation.Device()})}, "no party is named 'y'"),
    ],
)
def test_invalid_simulation_settings_are_rejected(changes: dict[str, Any], pattern: str) -> None:
    plan = Plan(hs.FedAvg(rounds=1, cohort=2), learners.Softmax())
    with pytest.raises(ConfigError, match=pattern):
        hs.simulate(plan, federation(), **changes)


def test_faults_and_devices_reject_invalid_settings() -> None:
    from hansa.simulation import Crash, Device, Devices, FaultPlan, NetworkPartition

    makers: list[Any] = [
        lambda: FaultPlan(drop=1.1), lambda: FaultPlan(duplicate=-0.1), lambda: FaultPlan(delay=(2.0, 1.0)),
        lambda: FaultPlan(delay=(-1.0, 1.0)), lambda: FaultPlan(delay=(0.0, float("inf"))), lambda: FaultPlan(drop=float("nan")),
        lambda: Crash("a", -1.0), lambda: Crash("a", float("nan")), lambda: Crash("a", 1.0, -1.0),
        lambda: NetworkPartition(("a",), 2.0, 1.0), lambda: NetworkPartition(("a",), -2.0, 1.0),
        lambda: Device(examples_per_second=0.0), lambda: Device(up=-1.0), lambda: Device(latency=-1.0),
        lambda: Device(latency=float("nan")), lambda: Device(down=float("nan")), lambda: Device(available=((3.0, 2.0),)),
        lambda: Device(available=((20.0, 30.0),), period=24.0), lambda: Devices(kinds=((0.0, Device()),)),
    ]  # fmt: skip
    for make in makers:
        with pytest.raises(ConfigError):
            make()
