"""A service's week on new nodes: the companies' exports change or are spoilt, and a machine is killed after each."""

import contextlib
import json

import numpy as np
import pandas as pd
import pytest

from hansa.deployment import predict
from tests.generated.months.commands import hansa
from tests.generated.months.companies import BANK, SITES, Companies, draw
from tests.generated.protocols.cluster import CommandFailed

pytestmark = [pytest.mark.slow, pytest.mark.essential, pytest.mark.filterwarnings("ignore::UserWarning")]

CUSTOMERS = ["C100", "C101", "C102", "C1000"]  # the last one arrives after the service has started


class Week(Companies):
    """Two companies with a service. An export is the state of a company's file until its next one."""

    def restart(self, *names):
        for name in names:
            super().restart(name)

    def ask(self, customers=CUSTOMERS):
        """Return the service's answer. It is repeated only while a killed machine is reconnecting."""
        for _ in range(10):
            answer = predict(self.folder / "bank", self.service, customers)
            if "within 10 s" not in answer.problem:
                break
        return answer

    def check_scores(self, without=()):
        """Require the scores of a batch prediction on the same files, and a reason for each that the batch lacks."""
        answer = self.ask()
        batch = self.score_batch().reindex(CUSTOMERS)
        assert list(batch.index[batch.points.isna()]) == list(without)
        np.testing.assert_allclose(answer.values.array, batch.prediction_yes, rtol=1e-12)
        np.testing.assert_allclose(answer.points.array, batch.points, rtol=1e-12)
        assert ("no row that all parties share" in answer.problem) if without else not answer.problem
        return answer

    def check_refusal(self, party, restarted):
        """Require that the answers name the party whose rows are unreadable, before and after a restart."""
        before = self.ask()
        self.restart(*restarted)
        for answer in (before, self.ask()):
            assert f"{party} cannot read its current rows" in answer.problem
            assert not answer.values.array.size
        return answer.problem


def test_every_answer_equals_the_batch_or_says_why_there_is_none(tmp_path):
    people = draw(0, 300)
    week = Week(tmp_path)
    with contextlib.chdir(tmp_path), contextlib.ExitStack() as stack:
        stack.callback(week.stop)
        week.start(dict.fromkeys(SITES, people))
        people.to_csv("bank.csv", columns=BANK, index=False)
        (tmp_path / "telecom.csv").write_text("customer,reminders,tariff\n")
        hansa("init", "--data", "bank.csv", "telecom.csv", "--target", "defaulted")
        week.run("submit", "plan.toml", "--data", "rows", "--watch")
        week.service, review = week.run("predict", "defaulted", "--serve")
        assert "Each host scores one person on at most 4 of its exports in 30 days" in review
        first = week.ask()

        # Monday: every row changes at both companies, and customers arrive.
        people = pd.concat([people, draw(1000, 10)], ignore_index=True)
        people = people.assign(income=-people.income, reminders=5 - people.reminders)
        for site in SITES:
            week.export(site, people)
        week.restart("bank")
        monday = week.check_scores()
        assert (monday.points.array[:3] != first.points.array[:3]).all()

        # Tuesday: each company removes a customer.
        week.export("bank", people.drop(index=100))
        week.export("telecom", people.drop(index=101))
        week.restart("telecom")
        week.check_scores(without=["C100", "C101"])

        # Wednesday: each repeats one. The bank may, since a customer can have two loans.
        week.export("bank", pd.concat([people, people[102:103]]))
        week.export("telecom", pd.concat([people, people[7:8]]))
        assert "several rows: 'C102'" in week.ask().problem
        week.export("bank", people)
        problem = week.check_refusal("the host 'telecom'", restarted=SITES)
        assert "duplicate" not in problem and "duplicate" in week.machines["telecom"].log.read_text()

        # Thursday: the partner's file is missing.
        week.export("telecom", people).unlink()
        week.check_refusal("the host 'telecom'", restarted=["telecom"])
        with pytest.raises(CommandFailed, match="'telecom' cannot read its current rows"):
            week.hansa("bank", "predict", "defaulted", "--id", "C100")

        # Friday: the partner has text among its numbers and mends that, and the bank renames a column.
        week.export("telecom", people.assign(reminders=[*people.reminders[:-1], "many"]))
        assert "many" not in week.check_refusal("the host 'telecom'", restarted=["telecom"])
        week.export("telecom", people)
        np.testing.assert_array_equal(week.ask().points.array, monday.points.array)
        file = week.export("bank", people)
        file.write_text(file.read_text().replace("income", "salary"))
        assert "no column 'income'" in week.check_refusal("the guest", restarted=["bank"])

        # Saturday: a column is empty at each company.
        week.export("bank", people.assign(income=None))
        week.export("telecom", people.assign(reminders=None))
        week.restart("hub")
        problem = week.ask().problem
        assert "the guest's new export is held: the column 'income' is empty" in problem
        week.export("bank", people)
        problem = week.ask().problem
        assert "the new export of the host 'telecom'" in problem and "reminders" not in problem

        # Sunday: all is mended.
        for site in SITES:
            week.export(site, people[::-1])
        week.restart("hub", *SITES)
        sunday = week.ask()
        np.testing.assert_array_equal(sunday.points.array, monday.points.array)
        assert not sunday.problem and not sunday.warning

        # The next Monday: the partner counts in another unit on purpose, and its owner accepts that.
        week.export("telecom", people.assign(reminders=people.reminders * 100))
        week.restart("telecom")
        held = week.ask()
        assert "the new export of the host 'telecom'" in held.problem and not held.values.array.size
        listed = week.hansa("telecom", "pending")[0]
        assert "'reminders' has another distribution" in listed and f"hansa approve {week.service[:6]}" in listed
        assert "Accepted the export" in week.hansa("telecom", "approve", week.service[:6])[0]

        # The bank has had the first of these customers scored on four of the partner's exports.
        answer = week.ask(["C100", "C200"])
        assert np.isnan(answer.points.array[0]) and not answer.reasons[0]
        assert answer.points.array[1] == week.score_batch().points["C200"]
        assert "max_scores_per_id within 30 days at the host 'telecom': 'C100'" in answer.problem

        (view,) = (view for view in json.loads(week.hansa("hub", "runs", "--json")[0]) if view["run"] == week.service)
        assert view["status"] == "running"
