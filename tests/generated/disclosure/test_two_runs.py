"""Two runs without DP that differ in the planted patient reveal her, so the second waits until her owner has seen that."""

from dataclasses import replace

import numpy as np
import pandas as pd
import pytest
from msgspec import to_builtins

import hansa as hs
from hansa.analytics import Statistics
from hansa.data.site.request import DataRequest
from hansa.deployment.guard.policy.row_checks import find_cause
from hansa.deployment.machine.settings import HubSettings, NodeSettings
from hansa.deployment.node.review.sections import review_run
from hansa.deployment.wire.row_sketches import SketchRequest
from hansa.deployment.worker.data.binding import COMPARISON, PARTY, PLAN, Binding
from hansa.deployment.worker.data.loading import load_serialized
from hansa.deployment.worker.inline import InlineWorkers
from hansa.deployment.worker.setup import measure_binding
from hansa.horizontal.model_evaluation import ModelEvaluation
from hansa.plan import parse
from tests.deployment.federation import ANYTHING, DATA, drive, federation
from tests.deployment.guard.clinic import NODE, read_warning, settle, submit
from tests.generated.disclosure.hospitals import MIN_ROWS, draw_patients, make_tables

pytestmark = pytest.mark.slow

COLUMNS = ["age", "sex", "cd4", "days", "died"]
HOLDS = replace(ANYTHING, min_rows=MIN_ROWS, hold_retraining=True)
WITH_HER = make_tables(0, 0, "plain")["north"][COLUMNS]
WITHOUT_HER = WITH_HER.iloc[:-1]
NEXT_MONTH = pd.concat([WITH_HER, draw_patients("south", 0)[COLUMNS].iloc[:30]], ignore_index=True)
FEW = f"of fewer than {MIN_ROWS} of your people"


LINEAR = hs.Plan(hs.FedAvg(rounds=2, cohort=1), hs.learners.Softmax())
TREES, _ = parse('[protocol]\nname = "boosting"\nrounds = 2\n[learner]\nname = "boosted_trees"', {})
EVALUATION = hs.Plan(ModelEvaluation(), hs.learners.Softmax())
QUERY = hs.Plan(hs.analytics.Analysis(query=Statistics(("cd4",)), min_rows=MIN_ROWS))


def write_table(folder, table, **options):
    table.to_csv(folder / "north.csv", index=False)
    person = "mrn" if "mrn" in table else ""
    return Binding(f"csv:{folder / 'north.csv'}", options={"target": "died", **options}, person=person)


def write_arrays(folder, table):
    np.savez(folder / "north.npz", x=table[["age", "cd4", "days"]].to_numpy(np.float32), y=table["died"].to_numpy())
    return Binding(f"npz:{folder / 'north.npz'}")


def run_in_turn(folder, *steps, policy=HOLDS, write=write_table):
    """Run each plan on its table, and approve it if it waits. Return what the owner reads of each; None if it did not wait."""

    async def scenario():
        screens = []
        async with federation(folder / "homes", start=[]) as fed:
            await fed.stop_hub()
            await fed.start_hub(HubSettings())

            for plan, table in steps:
                if screens:  # the history must outlast a restart
                    await fed.stop_node(NODE)
                fed.workers[NODE] = InlineWorkers(load_serialized)
                await fed.start_node(NODE, NodeSettings(data={DATA: write(folder, table)}, policy=policy))

                run, outcome = await submit(fed, plan)
                screens.append(None)
                if outcome == "pending":
                    (offer,) = fed.nodes[NODE].offers.pending()
                    labels = [item.label for section in review_run(offer) for item in section.items]
                    assert "Changed data" not in labels
                    screens[-1] = read_warning(fed, run)
                    assert ("What two models reveal" in labels) == bool(screens[-1])

                    fed.nodes[NODE].offers.approve(run)
                    outcome = await settle(fed, run)
                assert outcome == "completed"
        return screens

    return drive(scenario())


@pytest.mark.parametrize(
    ("first", "second"), [(LINEAR, LINEAR), (LINEAR, EVALUATION), (QUERY, LINEAR), (LINEAR, QUERY)], ids=range(4)
)
def test_run_after_her_withdrawal_waits_once(tmp_path, first, second):
    before, after, repeat = run_in_turn(tmp_path, (first, WITH_HER), (second, WITHOUT_HER), (second, WITHOUT_HER))
    assert before is None and repeat is None
    assert FEW in after and "cd4" in after


CHANGES = {
    "added": pd.concat([WITH_HER, WITH_HER.iloc[-1:].assign(age=96)]),
    "corrected": WITH_HER.assign(died=[*WITHOUT_HER["died"], 0]),
    "beside a new column": WITHOUT_HER.assign(exported=np.arange(len(WITHOUT_HER)) % 7),
}


@pytest.mark.parametrize("change", CHANGES)
def test_any_small_change_waits(tmp_path, change):
    assert FEW in run_in_turn(tmp_path, (LINEAR, WITH_HER), (LINEAR, CHANGES[change]))[1]


@pytest.mark.parametrize("write", [write_table, write_arrays])
def test_only_a_small_change_is_shown(tmp_path, write):
    tables = [WITH_HER, WITH_HER, WITH_HER.iloc[::-1], NEXT_MONTH, NEXT_MONTH.drop(index=len(WITHOUT_HER))]
    manual = replace(HOLDS, approval="manual", hold_retraining=False)
    *usual, withdrawn = run_in_turn(tmp_path, *((LINEAR, table) for table in tables), policy=manual, write=write)
    assert usual == [""] * 4
    assert FEW in withdrawn


def test_cohort_that_leaves_only_her_out_waits(tmp_path):
    without_her = replace(LINEAR, cohort={"young": "age < 97"})
    without_many = replace(LINEAR, cohort={"young": "age < 60"})
    _, many, few = run_in_turn(tmp_path, (LINEAR, WITH_HER), (without_many, WITH_HER), (without_her, WITH_HER))
    assert many is None
    assert "the study cohorts" in few


def test_rows_that_training_drops_do_not_hide_her(tmp_path):
    padded = pd.concat([WITHOUT_HER, NEXT_MONTH.iloc[-30:].assign(cd4=np.nan)])

    def write(folder, table):
        return write_table(folder, table, missing="drop")

    assert FEW in run_in_turn(tmp_path, (LINEAR, WITH_HER), (LINEAR, padded), write=write)[1]


def test_her_visits_count_as_one_person(tmp_path):
    visits = make_tables(0, 0, "visits")["north"][[*COLUMNS, "mrn"]]
    assert FEW in run_in_turn(tmp_path, (LINEAR, visits), (LINEAR, visits[visits["age"] < 97]))[1]


def test_query_of_a_column_with_a_few_gaps_is_no_difference(tmp_path):
    table = WITH_HER.assign(cd4=[*WITHOUT_HER["cd4"], np.nan])
    manual = replace(HOLDS, approval="manual")

    def write(folder, table):
        return write_table(folder, table, missing="mean")

    assert run_in_turn(tmp_path, (QUERY, table), (LINEAR, table), policy=manual, write=write) == ["", ""]


def test_unattended_node_without_hold_retraining_goes_on(tmp_path):
    steps = (LINEAR, WITH_HER), (LINEAR, WITHOUT_HER), (QUERY, WITHOUT_HER)
    assert run_in_turn(tmp_path, *steps, policy=replace(HOLDS, hold_retraining=False)) == [None] * 3


def test_ten_people_are_required_under_a_lower_min_rows(tmp_path):
    steps = (LINEAR, WITH_HER), (LINEAR, WITH_HER.iloc[:-8]), (LINEAR, WITH_HER.iloc[:-21])
    _, eight, thirteen = run_in_turn(tmp_path, *steps, policy=replace(HOLDS, min_rows=5))
    assert FEW in eight
    assert thirteen is None


def sketch_rows(plan, binding, role="client"):
    """Return the sketch of the rows that a node's worker makes in its review."""
    request = to_builtins(SketchRequest(MIN_ROWS, has_exact_model=True))
    entries = {PLAN: [plan.to_toml(), []], PARTY: [role, role], COMPARISON: request}
    measured = measure_binding({**binding.plain(), **entries})
    assert hasattr(measured, "sketches"), measured
    return measured.sketches[0].sketches[0]


@pytest.mark.parametrize(
    ("plan", "role", "options"),
    [(TREES, "client", {}), (parse('[protocol]\nname = "mpc_regression"', {})[0], "guest", {"ids": "patient"})],
    ids=["trees", "vertical"],
)
def test_other_protocols_are_sketched(tmp_path, plan, role, options):
    tables = [table.rename_axis("patient").reset_index() for table in (WITH_HER, WITHOUT_HER)]
    before, after = (sketch_rows(plan, write_table(tmp_path, table, **options), role) for table in tables)
    assert find_cause(after, before, MIN_ROWS) == "version"
    assert {"cd4", "died"} <= set(after.columns)


@pytest.mark.parametrize("lazy", ["", "all"])
def test_folder_of_images_is_sketched(tmp_path, monkeypatch, lazy):
    monkeypatch.setattr(DataRequest, "of", lambda *_: DataRequest(lazy=lazy))  # "all" is what a network asks for
    image = pytest.importorskip("PIL.Image")
    for index in range(60):
        (tmp_path / "ab"[index % 2]).mkdir(exist_ok=True)
        image.new("L", (8, 8), index).save(tmp_path / "ab"[index % 2] / f"{index}.png")

    binding = Binding(f"folder:{tmp_path}", options={"size": "8"})
    before = sketch_rows(LINEAR, binding)
    (tmp_path / "a" / "0.png").unlink()
    assert find_cause(sketch_rows(LINEAR, binding), before, MIN_ROWS) == "version"
