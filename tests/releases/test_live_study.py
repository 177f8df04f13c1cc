"""A study runs on a mix of today's machines and those of 0.5.0, which cannot leave people out of a model."""

import numpy as np
import pandas as pd
import pytest

import hansa as hs
from tests.releases.harness import wait_for, write_text
from tests.releases.live import CURRENT, SECURE_SUM, Federation, extract_release
from tests.releases.live_checks import list_waits

pytestmark = pytest.mark.slow

SITES = ("east", "north", "south")
NODE_TOML = """[data.patients]
source = "csv:../sites/{site}.csv"
[policy]
approval = "automatic"
submitters = ["*"]
data = ["*"]
protocols = ["*"]
servers = ["*"]
per_site_output = true
"""
STUDY = f"""{SECURE_SUM}
[protocol]
name = "analysis"
query.name = "study"
[protocol.query.analyses]
table = {{ name = "table_one", by = "treated", columns = ["age", "sex"] }}
ordinary = {{ name = "regression", family = "logistic", formula = "died ~ treated + I(age / 10) + sex" }}
extreme = {{ name = "regression", family = "logistic", formula = "died ~ treated + troponin" }}
converted = {{ name = "regression", family = "logistic", formula = "died ~ treated + I(troponin / 1000)" }}
cox = {{ name = "cox", time = "days", event = "died", formula = "treated + age", strata = "site" }}
curves = {{ name = "survival", time = "days", event = "died", by = "treated", grid = "0 to 360 by 30", report_at = [90, 180] }}
meta = {{ name = "meta_analysis", model = {{ name = "regression", family = "logistic", formula = "died ~ treated" }} }}
"""
ORDINARY_STUDY = "\n".join(line for line in STUDY.splitlines() if "troponin" not in line)


def make_patients(size=600):
    rng = np.random.default_rng(0)
    return pd.DataFrame(
        {
            "treated": rng.integers(0, 2, size),
            "age": rng.integers(40, 90, size),
            "sex": rng.choice(["f", "m"], size),
            "troponin": np.append(25_000, rng.lognormal(3, 0.6, size - 1).round()),
            "died": rng.integers(0, 2, size),
            "days": rng.integers(1, 360, size),
        }
    )


def start(federation, hub, nodes):
    federation.enrol(hub, CURRENT, nodes)
    patients = make_patients()
    for index, site in enumerate(SITES):
        write_text(federation.folder / "sites" / f"{site}.csv", patients[index :: len(SITES)].to_csv(index=False))
        write_text(federation.folder / site / "node.toml", NODE_TOML.format(site=site))
    federation.start_nodes(nodes)


def run_approved(federation, nodes, plan):
    """Return the job of a plan, once the owners have approved it and it has ended."""
    run = federation.submit(CURRENT, plan)
    job = hs.connect(federation.folder / "ada").job(run)
    wait_for(lambda: list_waits(job) == {"approval": SITES})
    for site, release in nodes.items():
        federation.output(release, site, "approve", run)

    federation.wait_for_run(run)
    job.refresh()
    return job


def assert_equals_simulation(federation, answer):
    """Check the analyses in which nobody is extreme."""
    write_text(federation.folder / "simulated.toml", ORDINARY_STUDY)
    data = hs.data.load(f"csv:{federation.folder}/sites/*.csv")
    expected = (
        hs.simulate(federation.folder / "simulated.toml", data, progress=False).raise_if_failed().results["server"]
    )

    for name, table in expected.tables.items():
        column = table.names[0]
        assert answer.tables[name][column] == pytest.approx(table[column], nan_ok=True)


@pytest.fixture(scope="module")
def former():
    return extract_release("0.5.0")


def test_former_node_costs_only_the_models_with_an_extreme_value(tmp_path, former):
    nodes = dict.fromkeys(SITES, CURRENT) | {"south": former}
    with Federation(tmp_path) as federation:
        start(federation, CURRENT, nodes)
        answer = run_approved(federation, nodes, STUDY).result(progress=False).answer

        assert_equals_simulation(federation, answer)
        assert answer.tables["extreme"].kind == answer.tables["converted"].kind == "withheld"
        assert "'troponin'" in answer.sentences[0] and "leverage" in answer.sentences[0]

        # These policies have no edition, so they keep check_implied_counts, and an upgrade would not help.
        assert "release" not in answer.sentences[0]

        for plan in (STUDY.replace("strata =", 'where = "age > 50", strata ='), f'{STUDY}[labels]\nage = "Age"\n'):
            assert "upgrade south" in federation.wait_for_run(federation.submit(CURRENT, plan)).cause


def test_former_hub_may_not_drop_a_term(tmp_path, former):
    nodes = dict.fromkeys(SITES, CURRENT)
    with Federation(tmp_path) as federation:
        start(federation, former, nodes)
        answer = run_approved(federation, nodes, ORDINARY_STUDY).result(progress=False).answer
        assert_equals_simulation(federation, answer)

        cause = run_approved(federation, nodes, STUDY).view.cause
        assert "would drop 'troponin'" in cause and "upgrade the hub" in cause
