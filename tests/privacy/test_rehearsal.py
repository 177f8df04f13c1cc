"""A simulation with a stated seed derives its noise from it, so everything that states its guarantee first says that it does not hold."""

import pytest

import hansa as hs
from hansa.core.privacy.claim import PUBLIC_NOISE
from hansa.export.model_card import model_card
from hansa.privacy.budget import PrivacyBudget
from hansa.privacy.lineage import load_lineage
from hansa.privacy.statement import statement

pytestmark = pytest.mark.slow

CAVEAT = "so its model is not private"


def rehearse(folder, **settings):
    plan = hs.Plan(hs.FedAvg(rounds=1, cohort=3, quorum=1.0), hs.learners.Softmax(), seed=1, **settings)
    data = hs.data.load("sklearn:iris").partition(hs.data.IID(), parties=3)
    return hs.simulate(plan, data, folder=folder, progress=False)


@pytest.mark.parametrize("unit", ["example", "client"])
def test_caveat_precedes_the_guarantee(unit, tmp_path):
    run = rehearse(tmp_path / "run", privacy=PrivacyBudget(3.0, unit=unit, population=3))
    (ancestor,) = load_lineage(run.statement.dump_lineage("rehearsal"), "model")

    assert run.statement.summarize()[0] == f"not private: {PUBLIC_NOISE}"
    assert CAVEAT in str(run)
    assert CAVEAT in (tmp_path / "run" / "report.html").read_text()
    assert CAVEAT in model_card(hs.read_run(tmp_path / "run"))
    assert all(claim.has_public_noise for claim in ancestor.claims)

    assert run.statement.rating != statement(run.plan, 3).rating
    assert not statement(run.plan, 3).caveat


def test_run_without_noise_has_no_caveat(tmp_path):
    run = rehearse(tmp_path / "run")
    assert CAVEAT not in str(run) + model_card(hs.read_run(tmp_path / "run"))
