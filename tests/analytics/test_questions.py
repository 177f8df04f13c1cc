"""The parties of a simulation share what they derive from a question, and still answer as separate nodes would."""

import copy
import pickle

import numpy as np
import pytest

import hansa as hs
from hansa.analytics import Analysis, Correlation, Statistics
from hansa.analytics.rounds.questions import QuestionReader
from hansa.simulation.simulate import try_simulate

COLUMNS = ("age", "dose", "rare")
QUERIES = [Statistics(COLUMNS), Statistics(COLUMNS, (-4.0,) * 3, (4.0,) * 3, bins=2), Correlation(COLUMNS[:2])]


@pytest.fixture
def data(tmp_path):
    """Four parties, of which some have too few values of the column ``rare`` to send its sums."""
    rng = np.random.default_rng(0)
    lines = ["age,dose,rare,site"]
    for site, rare_values in enumerate((30, 2, 0, 12)):
        for row in range(30):
            age, dose, rare = rng.normal(size=3)
            lines.append(f"{age},{dose},{rare if row < rare_values else ''},{site}")

    path = tmp_path / "trial.csv"
    path.write_text("\n".join(lines))
    return hs.data.load(f"csv:{path}", party="site").partition(hs.data.ByColumn("site"), test=0.0)


def describe_outcome(query, data):
    run = try_simulate(hs.Plan(Analysis(query=query, quorum=0.25)), data, progress=False)
    return run.status, run.cause, repr(run.results.get("server"))


@pytest.mark.parametrize("query", QUERIES)
def test_sharing_a_question_changes_no_answer(query, data, monkeypatch):
    shared = describe_outcome(query, data)
    prepare = QuestionReader.prepare

    def prepare_alone(reader, question):
        # A node decodes a question of its own, and a worker process gets a pickled copy of the round.
        prepared = prepare(reader, copy.copy(question))
        assert prepared.round.supports
        return prepared._replace(round=pickle.loads(pickle.dumps(prepared.round)))

    monkeypatch.setattr(QuestionReader, "prepare", prepare_alone)
    assert describe_outcome(query, data) == shared
