"""Three months of a consortium on new nodes: rows are appended, a file is sorted anew, and a fourth site joins.

The same consortium then takes the figures of a paper from its model, also by subgroup.
"""

import contextlib
import json
import re
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
from sklearn.metrics import roc_auc_score

from hansa.data.site.binding import Binding
from hansa.data.site.preparation import prepare_site
from hansa.data.site.request import DataRequest
from hansa.plan import Plan
from tests.deployment.faults.process_cluster import free_port
from tests.generated.months.commands import hansa, predict_risks
from tests.generated.protocols.cluster import Machine, until
from tests.generated.usefulness.new_nodes import NewNodes
from tests.learners.evaluation.risk_oracle import compute_figures, read_figures

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore::UserWarning")]

BASE_RATES = {"north": -2.6, "south": -2.0, "west": -1.5, "east": -2.2}
FEATURES = ["age", "pulse", "sodium", "albumin", "urea", "lactate"]


def draw(site, month, size):
    index = list(BASE_RATES).index(site)
    rng = np.random.default_rng([index, month])
    table = pd.DataFrame(rng.normal(size=(size, len(FEATURES))).round(3), columns=FEATURES)

    risk = (
        0.7 * table.age
        + 0.5 * table.pulse
        + table.sodium.abs()
        - 0.6 * table.albumin
        + 0.5 * table.urea * table.lactate
    )
    table["outcome"] = np.where(BASE_RATES[site] - 0.8 + risk + rng.logistic(size=size) > 0, "died", "survived")
    table["patient_id"] = [f"P{index}{month}{row:05}" for row in range(size)]
    return table


class Consortium(NewNodes):
    """A hub, and nodes that join with the tutorial's command. Nobody edits a policy."""

    def __init__(self, folder, has_ids):
        super().__init__(folder)
        self.columns = [*FEATURES, "outcome", *(["patient_id"] if has_ids else [])]
        self.tables = {}

    def start(self):
        (self.folder / "kills").mkdir()
        (self.folder / "sites").mkdir()
        listen = f"127.0.0.1:{free_port()}"
        self.machines["hub"] = Machine(self.folder, "hub", "hub", "--federation", "trial", "--listen", listen)
        self.machines["hub"].wait_until_ready()

        self.hansa("hub", "invite", "ada", "--kind", "submitter", "--out", "ada.token")
        self.hansa("ada", "join", "ada.token")

    def store(self, site, table):
        """Replace a site's file, and start its node if the site is new."""
        self.tables[site] = table
        file = self.folder / "sites" / f"{site}.csv"
        table.to_csv(file, columns=self.columns, index=False)
        if site in self.machines:
            return

        self.hansa("hub", "invite", site, "--out", f"{site}.token")
        options = ("--join", self.folder / f"{site}.token", "--data", f"rows={file}", "--allow", "ada")
        self.machines[site] = Machine(self.folder, site, "node", *options)
        self.machines[site].wait_until_ready()

    def run(self, *words):
        """Start a command of the submitter, approve its run once at each site, and return the command's output."""

        def list_runs():
            return {view["run"] for view in json.loads(self.hansa("ada", "runs", "--json")[0])}

        earlier = list_runs()
        output = self.folder / "output.txt"
        process = self.spawn(output, "ada", *words)
        try:
            until(lambda: list_runs() - earlier or process.poll() is not None, "the run is submitted")
            assert list_runs() - earlier, output.read_text()
            self.approve(*(list_runs() - earlier), self.tables)
            assert process.wait(300) == 0, output.read_text()
        finally:
            process.kill()
        return output.read_text()

    def find_parts(self):
        """Return for each patient whether the site's file holds them out today."""
        plan = Plan.load("plan.toml")
        parts = {}
        for site, table in self.tables.items():
            shard = prepare_site(Binding(f"csv:sites/{site}.csv"), DataRequest.of(plan, party=site)).examples.shard(0)
            is_held_out = np.isin(np.arange(len(table)), shard.test.rows)
            parts |= dict(zip(table.patient_id, is_held_out.tolist(), strict=True))
        return parts


def score_within_sites(run, tables):
    """Return scikit-learn's AUCs of the sites, weighted by their numbers of pairs."""
    aucs = []
    pairs = []
    for table in tables:
        table.to_csv("scored.csv", index=False)
        died = table.outcome == "died"
        aucs.append(roc_auc_score(died, predict_risks(run, "scored.csv", "died")))
        pairs.append(died.sum() * (~died).sum())
    return np.average(aucs, weights=pairs)


def read_assessment(run):
    with open(f"{run}/status.json") as file:
        return json.load(file)["assessments"][0]


def check_comparison(consortium, new, old, evaluation):
    """Check the paired difference against scikit-learn's on the held-out rows, and on fresh ones."""
    output = consortium.run("evaluate", new, old, "--data", "rows")
    assert "Difference from outcome" in output
    assert "too optimistic" not in output

    parts = consortium.find_parts()
    held_out = [table[table.patient_id.map(parts)] for table in consortium.tables.values()]
    fresh = [draw(site, 9, 2 * len(table) + 5000) for site, table in consortium.tables.items()]

    assessment = read_assessment(evaluation)
    difference = assessment["difference"]
    assert assessment["rows"] == sum(map(len, held_out))
    assert assessment["within_sites"]["value"] == pytest.approx(score_within_sites(new, held_out))
    assert difference["gain"] == pytest.approx(score_within_sites(new, held_out) - score_within_sites(old, held_out))

    other_score = re.search(r"Score of \S+ on the same rows: AUC within sites (\S+)", output)[1]
    assert float(other_score) == pytest.approx(score_within_sites(old, held_out), abs=1e-4)

    low, high = difference["interval"]
    fresh_gain = score_within_sites(new, fresh) - score_within_sites(old, fresh)
    assert low < fresh_gain < high


@pytest.mark.essential(keep=["ids"])
@pytest.mark.parametrize("has_ids", [True, False], ids=["ids", "content"])
def test_three_months(tmp_path, has_ids):
    consortium = Consortium(tmp_path, has_ids)
    with contextlib.chdir(tmp_path), contextlib.ExitStack() as stack:
        stack.callback(consortium.stop)
        consortium.start()

        for site in ("north", "south", "west"):
            consortium.store(site, draw(site, 1, 300))
        assert "Event: died" in hansa("init", "--data", "sites/*.csv", "--target", "outcome")

        # These rows are distinct, so the starter has chosen plain content. The default key must keep their parts too.
        plan_file = Path("plan.toml")
        assert ('split_key = "auto"' in plan_file.read_text()) != has_ids
        plan_file.write_text(plan_file.read_text().replace('split_key = "auto"', ""))
        consortium.run("submit", "plan.toml", "--data", "rows", "--fetch")
        january = consortium.find_parts()

        for site, table in list(consortium.tables.items()):
            consortium.store(site, pd.concat([table, draw(site, 2, 900)], ignore_index=True))
        consortium.store("south", consortium.tables["south"].sort_values("age", ignore_index=True))
        consortium.run("submit", "plan.toml", "--data", "rows", "--fetch")
        february = consortium.find_parts()
        check_comparison(consortium, "runs/outcome-2", "runs/outcome-1", "runs/outcome-evaluation-1")

        consortium.store("east", draw("east", 3, 1200))
        consortium.store("north", pd.concat([draw("north", 3, 300), consortium.tables["north"]], ignore_index=True))
        consortium.run("submit", "plan.toml", "--data", "rows", "--fetch")
        march = consortium.find_parts()
        check_comparison(consortium, "runs/outcome-3", "runs/outcome-2", "runs/outcome-evaluation-2")

    assert january.items() <= february.items() <= march.items()
    assert np.mean(list(march.values())) == pytest.approx(0.2, abs=0.02)


BOUNDS = {"people": 0, "events": 0, "auc": 0.01, "brier": 0.003, "slope": 0.1, "intercept": 0.02}


def draw_with_sex(site):
    """The model does not read the sex. It is empty for a few people, and only one site records a third value."""
    table = draw(site, 1, 1500)
    table["sex"] = np.random.default_rng(len(site)).choice(["f", "m"], len(table), p=[0.6, 0.4])
    table.loc[:7, "sex"] = ""
    if site == "west":
        table.loc[100:200, "sex"] = "x"
    return table


def check_figures(assessment, rows):
    expected = compute_figures(rows.outcome.to_numpy() == "died", rows.risk.to_numpy())
    for name, value in read_figures(assessment).items():
        assert value == pytest.approx(expected[name], abs=BOUNDS[name]), name


def check_subgroups(assessment, rows, masks):
    check_figures(assessment, rows)
    assert [group["name"] for group in assessment["subgroups"]] == list(masks)
    for group in assessment["subgroups"]:
        check_figures(group["assessment"], rows[masks[group["name"]]])


def test_subgroups_at_the_sites_and_on_a_file(tmp_path):
    consortium = Consortium(tmp_path, has_ids=True)
    screens = []
    approve = consortium.approve

    def read_and_approve(run, sites):
        until(lambda: run in consortium.hansa("north", "pending", "--json")[0], "north is asked")
        screens.append(" ".join(consortium.hansa("north", "pending", run)))
        approve(run, sites)

    with contextlib.chdir(tmp_path), contextlib.ExitStack() as stack:
        stack.callback(consortium.stop)
        consortium.start()
        for site in ("north", "south", "west"):
            draw_with_sex(site).drop(columns="sex").to_csv(f"{site}.csv", index=False)
        hansa("init", "--data", "*.csv", "--target", "outcome")

        consortium.columns.append("sex")
        for site in ("north", "south", "west"):
            consortium.store(site, draw_with_sex(site))
        consortium.run("submit", "plan.toml", "--data", "rows", "--fetch")

        parts = consortium.find_parts()
        rows = pd.concat([table.assign(site=site) for site, table in consortium.tables.items()], ignore_index=True)
        rows = rows[rows.patient_id.map(parts)]
        rows.to_csv("held-out.csv", index=False)
        rows = rows.assign(risk=np.asarray(predict_risks("runs/outcome-1", "held-out.csv", "died")))
        check_figures(read_assessment("runs/outcome-1"), rows)
        assert "The effect of each column" in Path("runs/outcome-1/report.html").read_text()

        # The third value has enough people, but its totals would be one site's own.
        consortium.approve = read_and_approve
        output = consortium.run("evaluate", "runs/outcome-1", "--data", "rows", "--by", "sex")
        assert "sex = m: people" in output
        assert "each value of 'sex'" in " ".join(screens[0].split())
        masks = {"m": rows.sex == "m", "f and others": rows.sex != "m"}
        check_subgroups(read_assessment("runs/outcome-evaluation-1"), rows, masks)
        assert "sex = m: net benefit" in Path("runs/outcome-evaluation-1/report.html").read_text()

        consortium.tables = {"north": consortium.tables["north"]}
        consortium.run("evaluate", "runs/outcome-1", "--data", "rows", "--parties", "north", "--by", "sex")
        subgroups = read_assessment("runs/outcome-evaluation-2")["subgroups"]
        north = rows[rows.site == "north"]
        assert [group["assessment"]["people"] for group in subgroups] == [sum(north.sex == "m"), sum(north.sex != "m")]

        output = hansa("evaluate", "runs/outcome-1", "held-out.csv", "--by", "age >= 0.5", "--json")
        check_subgroups(json.loads(output)["assessments"][0], rows, {"0": rows.age < 0.5, "1": rows.age >= 0.5})
