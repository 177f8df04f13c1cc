"""The check of a plan against the catalogue. Its oracle is a node's own examination of the real table."""

from pathlib import Path
from typing import Any

import pytest
from msgspec import structs

import hansa as hs
from hansa import analytics as an
from hansa.deployment.wire.api import RolePlacement, Submit
from hansa.deployment.wire.catalogue import ColumnEntry, DatasetEntry, NodeEntry
from hansa.deployment.wire.worker_messages import Measured
from hansa.deployment.worker.data.binding import PLAN, Binding
from hansa.deployment.worker.review.table_schema import describe_schema
from hansa.deployment.worker.setup import measure_binding
from hansa.remote.plan_check import Findings, check_plan

TRAINING = hs.Plan(hs.FedAvg(rounds=1, cohort=2), hs.learners.Softmax())
VERTICAL = hs.Plan(hs.vertical.SecureBoost())
QUERIES = {
    "statistics": lambda name: an.Statistics(columns=(name,)),
    "quantiles": lambda name: an.Quantiles(columns=(name,)),
    "histogram": lambda name: an.Histogram(column=name, edges=(0.0, 1.0)),
    "dates": lambda name: an.Histogram(column=name, edges=("2020-01-01", "2021-01-01")),
    "frequent": lambda name: an.HeavyHitters(column=name),
    "factor": lambda name: an.Regression(columns=(name,), target="age"),
    "outcome": lambda name: an.Regression(columns=("dose",), target=name, family="logistic"),
    "groups": lambda name: an.GroupComparison(column="age", by=name),
}
NAMES = (
    "age",
    "AGE",
    "agee",
    "city",
    "city=Oslo",
    "smoker",
    "zip",
    "seen",
    "sick",
    "target",
    "name",
    "ward",
    "patient",
)


@pytest.mark.slow
@pytest.mark.parametrize("options", [{}, {"categories": "ordinal"}])
def test_query_check_agrees_with_the_node(tmp_path: Path, options: dict[str, str]) -> None:
    rows = [
        f"p{i},N{i},w{i % 2},{40 + i},{i / 3},{('Oslo', 'Lund')[i % 2]},{i % 2 == 0},{1000 + i % 3},2020-01-{i + 1:02},{('no', 'yes')[i % 2]}"
        for i in range(20)
    ]
    (tmp_path / "t.csv").write_text("\n".join(["patient,name,ward,age,dose,city,smoker,zip,seen,sick", *rows]))
    options = {
        **options,
        "target": "sick",
        "drop": "name,patient",
        "party": "ward",
        "encode": "zip",
        "parse_dates": "seen",
    }
    binding = Binding(f"csv:{tmp_path / 't.csv'}", options=options)
    nodes, rejected = [node("a", structs.replace(describe_schema(binding), name="d"))], 0
    for kind, make in QUERIES.items():
        for name in NAMES:
            if (kind, name.lower()) in (("factor", "age"), ("groups", "age")):
                continue
            plan = hs.Plan(an.Analysis(query=make(name)), aggregation=hs.clip(1.0) | hs.secure_sum())
            measured = measure_binding(binding.plain() | {PLAN: [plan.to_toml(), []]})
            errors = check(plan, nodes).errors
            # Which category is the event depends on the values, which only the node has.
            is_refused = not isinstance(measured, Measured) and "is the event" not in measured.reason
            assert bool(errors) == is_refused, (kind, name, errors, measured)
            rejected += is_refused
    assert rejected > 30


def table(name: str = "d", spec: str = "age bmi sick:target", **fields: Any) -> DatasetEntry:
    """Return a dataset with columns written as NAME, NAME:ROLE or NAME:string."""
    columns = []
    for column, _, mark in (word.partition(":") for word in spec.split()):
        columns.append(
            ColumnEntry(column, *(("string", "feature") if mark == "string" else ("number", mark or "feature")))
        )
    return DatasetEntry(name, columns=tuple(columns), **fields)


def node(name: str, *datasets: DatasetEntry, complete: bool = True) -> NodeEntry:
    return NodeEntry(name, True, datasets, complete and bool(datasets))


def check(
    plan: hs.Plan | None, nodes: list[NodeEntry], data: str = "d", default: bool = False, **fields: Any
) -> Findings:
    return check_plan(plan, Submit("", data=data, **fields), nodes, is_default_data=default)


def test_unknown_dataset_names_the_remedy() -> None:
    nodes = [node("a", table("hearts")), node("b", table("hearts"), table("lungs")), node("silent")]
    assert check(TRAINING, nodes, "hearts") == Findings()
    (error,) = check(TRAINING, nodes, "haerts").errors
    assert error.startswith("a and b: no dataset 'haerts'") and "--data" in error and "did you mean 'hearts'" in error
    assert "pass --data hearts" in check(None, nodes, "hospitals", default=True).errors[0]
    assert check(TRAINING, nodes, "lungs", parties=("b", "silent")) == Findings()
    assert "did you mean 'silent'" in check(TRAINING, nodes, parties=("silnt",)).errors[0]


def test_unprovable_or_tolerated_faults_are_warnings() -> None:
    for findings in (
        check(TRAINING, [node("a", table(), complete=False)], "unpublished"),
        check(TRAINING, [node("a", table()), node("b", table()), node("c", table("other"))], least=2),
    ):
        assert not findings.errors and len(findings.warnings) == 1


def test_another_column_order_is_no_fault() -> None:
    assert check(TRAINING, [node("a", table()), node("b", table(spec="bmi age sick:target"))]) == Findings()


@pytest.mark.parametrize(
    ("spec", "fault"),
    [
        ("age bmi", "c: 'd' has no target column"),
        ("age sick:target", "c: 'd' differs from that of a: it lacks the column 'bmi'"),
        ("age bmi zip sick:target", "it also has the column 'zip'"),
        ("age bmi:string sick:target", "its column 'bmi' holds strings, not numbers"),
        ("AGE BMI ill:target died:outcome", ""),
        ("", ""),
    ],
)
def test_horizontal_columns(spec: str, fault: str) -> None:
    findings = check(TRAINING, [node("a", table()), node("b", table()), node("c", table(spec=spec))])
    assert [fault in error for error in findings.errors] == [True] * bool(fault) and not findings.warnings


def test_selection_of_columns_proves_no_fault() -> None:
    selection = node("b", table(spec="age sick:target", hides_columns=True), complete=False)
    query = hs.Plan(an.Analysis(query=an.Statistics(columns=("bmi",))), aggregation=hs.mean())
    for plan in (TRAINING, query):
        findings = check(plan, [node("a", table()), selection])
        assert not findings.errors and len(findings.warnings) == 1
        assert check(plan, [node("a", table()), node("b", table(spec="", hides_columns=True))]) == Findings()


def test_codebook_columns() -> None:
    plan = hs.Plan(TRAINING.protocol, TRAINING.learner, codebook={"bim": {"mean": 2.0}})
    assert "no column 'bim'; did you mean 'bmi'" in check(plan, [node("a", table())]).errors[0]
    assert "holds strings" in check(plan, [node("a", table(spec="bim:string sick:target"))]).errors[0]
    assert not check(plan, [node("a", table(hides_columns=True)), node("b", table(has_codebook=True))]).errors


@pytest.mark.parametrize(
    ("plan", "guest", "host", "fault"),
    [
        (VERTICAL, "p:id age y:target", "p:id dose", ""),
        (VERTICAL, "p:id age y:target", "dose", "b: 'lab' has no ID column"),
        (VERTICAL, "p:id age", "p:id dose", "a: 'd' has no target column"),
        (VERTICAL, "p:id age y:target", "p:id y:target", "only the guest may hold labels"),
        (hs.Plan(hs.vertical.PSI()), "p:id age", "p:id y:target", ""),
    ],
)
def test_vertical_roles(plan: hs.Plan, guest: str, host: str, fault: str) -> None:
    roles = {"guest": RolePlacement(("a",)), "host": RolePlacement(("b",), "lab")}
    nodes = [node("a", table(spec=guest)), node("b", table("lab", host)), node("uninvited", table("other"))]
    assert [fault in error for error in check(plan, nodes, roles=roles).errors] == [True] * bool(fault)
