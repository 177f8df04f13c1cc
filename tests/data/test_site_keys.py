"""The sites hold out equal rows independently, and all that repeats a split finds the same rows."""

import json
import shutil
import warnings
from pathlib import Path

import numpy as np
import pandas as pd
import pytest

import hansa as hs
from hansa.data.site.binding import Binding
from hansa.data.site.preparation import prepare_site
from hansa.data.site.request import DataRequest
from hansa.errors import ConfigError
from hansa.remote.comparison_plan import make_comparison_plan
from hansa.remote.evaluation_plan import read_finished_model
from tests.generated.months.commands import hansa

SITES = ["north", "south", "west"]


def draw(size=600):
    """Return yes/no findings. Every site gets the same table, so only its name can tell the splits apart."""
    flags = np.random.default_rng(0).random((2000, 4)) < 0.4
    return pd.DataFrame(np.where(flags, "yes", "no"), columns=["cough", "fever", "pain", "died"])[:size]


@pytest.fixture(autouse=True)
def _sites(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("sites").mkdir()
    for site in SITES:
        draw().to_csv(f"sites/{site}.csv", index=False)


def write_plan(split_key=None, data='source = "csv:sites/*.csv"'):
    preparation = f'preparation.split_key = "{split_key}"' if split_key else ""
    Path("plan.toml").write_text(f"""
        {preparation}
        target = "died"
        protocol = {{ name = "boosting", rounds = 1 }}
        learner = "boosted_trees"
        data = {{ {data} }}
    """)
    return hs.Plan.load("plan.toml")


def find_held_out(plan, site):
    prepared = prepare_site(Binding(f"csv:sites/{site}.csv"), DataRequest.of(plan, "client", site))
    return set(prepared.examples.shard(0).test.rows.tolist())


def count_scored(*arguments):
    (assessment,) = json.loads(hansa("evaluate", *arguments, "--rows", "held_out", "--json"))["assessments"]
    return assessment["rows"]


def test_sites_hold_out_independently_and_keep_their_rows_as_they_grow():
    plan = write_plan()
    north, south = find_held_out(plan, "north"), find_held_out(plan, "south")
    assert len(north & south) == pytest.approx(0.2 * 0.2 * 600, abs=15)

    draw(2000).to_csv("sites/north.csv", index=False)
    assert {row for row in find_held_out(plan, "north") if row < 600} == north

    by_content = write_plan("auto")
    assert find_held_out(by_content, "south") == find_held_out(by_content, "west")


@pytest.mark.parametrize("source", ["csv:sites/*.csv", "csv:all.csv?party=hospital"])
def test_simulation_and_local_evaluation_hold_out_the_rows_of_a_node(source):
    pd.concat(draw().assign(hospital=site) for site in SITES).to_csv("all.csv", index=False)
    plan = write_plan(data=f'source = "{source}"')
    sizes = [len(find_held_out(plan, site)) for site in SITES]

    assert f"on {sum(sizes)} held-out rows" in hansa("simulate", "plan.toml", "--out", "run")
    assert [count_scored("run", f"sites/{site}.csv") for site in SITES] == sizes

    shutil.copy("sites/north.csv", "export.csv")
    assert "named after that site" in hansa("evaluate", "run", "export.csv", "--rows", "held_out", code=2)


def test_one_divided_table_needs_no_site():
    write_plan(data='source = "csv:sites/north.csv", partition = "iid", parties = 3')
    summary = hansa("simulate", "plan.toml", "--out", "run")

    assert f"on {count_scored('run', 'sites/north.csv')} held-out rows" in summary


def test_only_a_key_without_the_site_warns_of_equal_rows():
    for split_key in ("auto", None):
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            hs.simulate(write_plan(split_key))
        assert any("100% of the rows equal" in str(each.message) for each in caught) == (split_key == "auto")


@pytest.mark.filterwarnings("ignore::UserWarning")
def test_models_with_different_keys_are_compared_only_on_new_rows():
    for folder, split_key in {"old": "auto", "new": None}.items():
        write_plan(split_key)
        hansa("simulate", "plan.toml", "--out", folder)
    hansa("simulate", "plan.toml", "--out", "kept", "--set", "preparation.split_key=auto")
    old, new, kept = (read_finished_model(Path(run)) for run in ("old", "new", "kept"))

    for pair in ((new, old), (old, new)):
        with pytest.raises(ConfigError, match="site's name"):
            make_comparison_plan(*pair, sites=SITES)

    assert make_comparison_plan(kept, old, sites=SITES).protocol.keeps_parts
    assert make_comparison_plan(new, new, sites=SITES).preparation["split_key"] == "site+content"


def test_starter_keeps_the_keys_of_distinct_rows():
    distinct = draw().assign(weight=np.random.default_rng(1).normal(80, 10, 600).round(2))

    assert hs.starter_plan(distinct, "died").preparation["split_key"] == "auto"
    assert hs.starter_plan(draw(), "died").preparation["split_key"] == "site+content"
