"""Whole simulated runs that learn their codebook."""

import math
from collections import Counter
from dataclasses import replace

import dp_accounting as dp
import pandas as pd
import pytest
from sklearn.metrics import r2_score, roc_auc_score

import hansa as hs
from hansa.errors import DataError, PlanError
from hansa.privacy import secure_sampling
from hansa.privacy.setup import levels, ranges, survey
from tests.privacy.setup.tables import SITES, make_plan, make_visits, write_sites

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore::UserWarning")]


@pytest.mark.grid(cover=["learner", "target"])
@pytest.mark.parametrize("learner", ["boosted_trees", "linear", "mlp"])
@pytest.mark.parametrize("target", ["outcome", "stay"])
def test_neighbours_give_the_same_names_and_a_useful_model(tmp_path, learner, target):
    runs = []
    for planted_rows in (0, 60):
        plan = make_plan(write_sites(tmp_path / "sites", planted_rows=planted_rows), learner, target)
        runs.append(hs.simulate(plan, folder=tmp_path / str(planted_rows)))
        assert runs[-1].plan.digest == plan.digest

    without, with_person = runs
    assert without.signature.features == with_person.signature.features
    assert without.signature.classes == with_person.signature.classes
    for name in ("born", "crp", target):
        assert without.plan.codebook[name].get("range") == with_person.plan.codebook[name].get("range")

    new = make_visits(9)
    model = hs.read_run(tmp_path / "60").artifact()
    if target == "stay":
        assert r2_score(new.stay, model.predict(new)) > 0.8
    else:
        assert roc_auc_score(new.outcome == "died", model.predict_proba(new)["died"]) > 0.8


@pytest.mark.grid(keep=["1.0-linear", "3.0-linear", "3.0-boosted_trees", "8.0-boosted_trees"])
@pytest.mark.parametrize("learner", ["boosted_trees", "linear"])
@pytest.mark.parametrize("epsilon", [1.0, 3.0, 8.0])
def test_the_stated_epsilon_covers_the_noise_that_the_whole_run_adds(tmp_path, monkeypatch, learner, epsilon):
    stds = []
    deltas = []
    add_noise = secure_sampling.add_gaussian_noise

    def record_noise(values, std, key, **settings):
        stds.append(std)
        return add_noise(values, std, key, **settings)

    def record_threshold(*arguments, **settings):
        deltas.append(settings["delta"])
        return levels.select_levels(*arguments, **settings)

    for module in (secure_sampling, levels, ranges):
        monkeypatch.setattr(module, "add_gaussian_noise", record_noise)
    monkeypatch.setattr(survey, "select_levels", record_threshold)
    run = hs.simulate(make_plan(write_sites(tmp_path), learner, epsilon=epsilon))

    # DP-SGD's steps are sampled, so they are accounted apart. Every other release has the sensitivity 1 at each site.
    if learner == "linear":
        stds = [std for std, times in Counter(stds).items() if times < run.plan.protocol.rounds for _ in range(times)]
    accountant = dp.pld.PLDAccountant(value_discretization_interval=epsilon / 5000)
    accountant.compose(dp.GaussianDpEvent(math.sqrt(len(SITES) / sum(std**-2 for std in stds))))
    if learner == "linear":
        event = run.plan.learner.privacy_event(640)
        step = dp.PoissonSampledDpEvent(event.probability, dp.GaussianDpEvent(event.multiplier))
        accountant.compose(step, run.plan.protocol.rounds * event.steps)

    (claim,) = run.statement.dp
    true_epsilon = accountant.get_epsilon(claim.delta - sum(deltas) / len(SITES))
    assert len(deltas) == 2 * len(SITES)
    assert true_epsilon <= claim.epsilon == epsilon <= 1.1 * true_epsilon


@pytest.mark.parametrize("learner", ["boosted_trees", "linear"])
def test_the_learned_codebook_serves_a_warm_start_without_a_setup(tmp_path, learner):
    sites = write_sites(tmp_path / "sites")
    first = hs.simulate(make_plan(sites, learner, rounds=5), folder=tmp_path / "first")

    inputs = 'inputs.model = "run:first"\n' if learner == "linear" else ""
    plan = make_plan(sites, learner, rounds=5, extra=inputs + (tmp_path / "first/codebook.toml").read_text())
    second = hs.simulate(plan, folder=tmp_path / "second")

    assert "setup_share" not in plan.to_toml()
    assert second.signature.features == first.signature.features


def test_a_stated_entry_is_kept_and_small_sites_are_told_to_state_one(tmp_path):
    write_sites(tmp_path, people=25)
    with pytest.raises(DataError, match=r"too small to learn the classes.*\[codebook\]"):
        hs.simulate(make_plan(tmp_path))

    run = hs.simulate(make_plan(tmp_path, rounds=2, extra='codebook.outcome.categories = ["home", "died"]'))
    assert run.raise_if_failed().signature.classes == ["home", "died"]
    assert set(run.plan.learned_codebook) == {"born", "crp", "ward"}


def test_frames_and_a_single_table_need_no_codebook(tmp_path):
    frames = {site: make_visits(seed).drop(columns="stay") for seed, site in enumerate(SITES)}
    pd.concat(frames).to_csv(tmp_path / "all.csv", index=False)

    for source, data in [(frames, hs.data.load(frames)), (str(tmp_path / "all.csv"), None)]:
        plan = hs.starter_plan(source, "outcome", private=True)
        assert "icu" not in plan.to_toml()
        assert "ward=icu" in hs.simulate(plan, data).signature.features


def test_a_share_that_would_have_no_effect_is_refused(tmp_path):
    plan = make_plan(tmp_path, "linear")
    with pytest.raises(PlanError, match=r"codebook\.toml"):
        replace(plan, inputs={"model": "run:first"})
