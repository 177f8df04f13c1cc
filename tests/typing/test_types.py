"""Invalid pipelines fail type checking on the offending line, and raise a clear error at run time."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import pytest

import hansa as hs
from hansa.aggregation import Clip, WeightedMean, compose, stages
from hansa.aggregation.robust import Krum
from hansa.errors import ConfigError, PlanError
from tests.typing.stand_ins import (
    LocalNoise,
    Mechanism,
    NoisyMean,
    SecureSum,
    gaussian,
    local_gaussian,
    noisy_mean,
    secure_sum,
)

HERE = Path(__file__).resolve().parent


@pytest.mark.slow
def test_mypy_reports_exactly_the_marked_lines(monkeypatch: pytest.MonkeyPatch) -> None:
    api = pytest.importorskip("mypy.api")
    monkeypatch.chdir(HERE.parents[1])
    files = [str(HERE / name) for name in ("mistakes.py", "right.py", "stand_ins.py")]
    report, stderr, _ = api.run(["--no-error-summary", "--hide-error-context", *files])
    assert not stderr
    reported = {(Path(m[1]).name, int(m[2])) for m in re.finditer(r"^(.+?):(\d+): error:", report, re.MULTILINE)}
    lines = (HERE / "mistakes.py").read_text().splitlines()
    marked = {("mistakes.py", number) for number, line in enumerate(lines, 1) if line.endswith("# mistake")}
    assert len(marked) >= 30
    assert reported == marked, report


VALID = [
    hs.clip(1.0) | hs.mean(),
    hs.mean("uniform"),
    hs.clip(1.0) | hs.mean() | gaussian(),
    hs.clip(1.0) | local_gaussian() | noisy_mean(),
    hs.clip(1.0) | (local_gaussian() | noisy_mean()),
    hs.clip(1.0) | secure_sum() | gaussian(),
    hs.clip(1.0) | hs.multi_krum(1),
]


@pytest.mark.parametrize("pipeline", VALID)
def test_valid_pipeline_round_trips_through_stages(pipeline: Any) -> None:
    parts = stages(pipeline)
    assert stages(compose(parts)) == parts
    assert compose(parts).messages == pipeline.messages


def test_composition_is_associative() -> None:
    left_nested = (hs.clip(1.0) | local_gaussian()) | noisy_mean()
    right_nested = hs.clip(1.0) | (local_gaussian() | noisy_mean())
    assert (
        [type(s) for s in stages(left_nested)]
        == [type(s) for s in stages(right_nested)]
        == [Clip, LocalNoise, NoisyMean]
    )


INVALID: list[tuple[list[Any], str]] = [
    ([WeightedMean(), Clip(1.0)], "'clip' cannot follow 'weightedmean'.*one client's influence"),
    ([LocalNoise(), Clip(1.0), WeightedMean()], "'localnoise' cannot follow the learner.*clip first"),
    (
        [Clip(1.0), SecureSum(), Krum(1)],
        "'krum' cannot follow 'securesum'.*takes one party's update.*compares individual updates",
    ),
    ([Clip(1.0), Krum(1), Mechanism()], "'mechanism' cannot follow 'krum'.*no bound.*clip before the aggregation"),
    ([SecureSum()], "'securesum' cannot follow the learner.*must have a bound"),
    ([WeightedMean(), Mechanism()], "'mechanism' cannot follow 'weightedmean'.*no bound"),
    ([Clip(1.0), WeightedMean(), WeightedMean()], "'weightedmean' cannot follow 'weightedmean'.*once"),
    ([Clip(1.0), WeightedMean(), SecureSum()], "'securesum' cannot follow 'weightedmean'"),
    ([Clip(1.0), Clip(2.0), WeightedMean()], "'clip' cannot follow 'clip'"),
    ([Clip(1.0), Mechanism(), WeightedMean()], "'mechanism' cannot follow 'clip'"),
    ([Clip(1.0)], "no stage aggregates.*'mean'"),
    ([], "no stage aggregates"),
]


@pytest.mark.parametrize(("parts", "pattern"), INVALID)
def test_invalid_pipeline_raises_short_error(parts: list[Any], pattern: str) -> None:
    with pytest.raises(ConfigError) as caught:
        compose(parts)
    message = str(caught.value)
    assert re.search(pattern, message), message
    assert "\n" not in message and len(message) < 400


def test_plan_rejects_invalid_pipeline() -> None:
    settings: Any = {"protocol": hs.FedAvg(rounds=1, cohort=1), "learner": hs.learners.Softmax()}
    plain: Any = hs.mean()
    robust: Any = hs.clip(1.0) | hs.multi_krum(1)
    wrong: list[Any] = [plain | gaussian(), secure_sum(), hs.clip(1.0), robust | gaussian(), 3, None]
    for pipeline in wrong:
        with pytest.raises(PlanError):
            hs.Plan(aggregation=pipeline, **settings)
    hs.Plan(aggregation=hs.clip(1.0) | secure_sum() | gaussian(), **settings)


def test_two_aggregations_cannot_be_composed() -> None:
    plain: Any = hs.mean()
    for left in (plain, hs.clip(1.0) | plain):
        with pytest.raises(ConfigError, match="one aggregation"):
            left | hs.mean()


TOML = """
[protocol]
name = "fedavg"
rounds = 1
cohort = 1
[learner]
name = "softmax"
"""


@pytest.mark.parametrize(
    ("tables", "pattern"),
    [
        (
            '[[aggregation]]\nname = "mean"\n[[aggregation]]\nname = "clip"\nclip_norm = 1.0\n',
            "'clip' cannot follow 'mean'",
        ),
        ('[[aggregation]]\nname = "mean"\n[[aggregation]]\nname = "mean"\n', "'mean' cannot follow 'mean'.*once"),
        ('[[aggregation]]\nname = "clip"\nclip_norm = 1.0\n', "no stage aggregates"),
        (
            '[[aggregation]]\nname = "clip"\nclip_norm = 1.0\n' * 2 + '[[aggregation]]\nname = "mean"\n',
            "'clip' cannot follow 'clip'",
        ),
    ],
)
def test_invalid_pipeline_in_toml_is_rejected(tables: str, pattern: str, tmp_path: Path) -> None:
    path = tmp_path / "plan.toml"
    path.write_text(TOML + tables)
    with pytest.raises(PlanError, match=pattern) as caught:
        hs.Plan.load(path)
    assert len(caught.value.mistakes) == 1
