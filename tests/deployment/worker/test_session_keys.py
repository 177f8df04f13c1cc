"""A worker that recovers from its journal finishes its secure sum, and never uses its earlier session keys again.

A journal that ends after any report is also what a backup holds, and the lost worker may have used those keys since.
"""

from dataclasses import replace
from itertools import dropwhile

import pytest

import hansa as hs
from hansa.aggregation.secure.messages import Masked, SessionKey
from hansa.deployment.wire.worker_messages import Began, Sent, Staged
from hansa.horizontal.gbdt.tasks import LeafTask
from tests.deployment.worker.cases import deploy, plan

pytestmark = pytest.mark.slow

PROTOCOL = hs.FedAvg(rounds=3, cohort=3, evaluation=hs.Evaluation(every=0, parties=0))
PLAN = replace(plan(PROTOCOL), aggregation=hs.clip(5.0) | hs.secure_sum())


def list_sent_tags(reports):
    return [report.body.tag for report in reports if isinstance(report, Sent)]


@pytest.mark.parametrize(
    ("party", "inline"),
    [
        ("client-1", 100),
        *((party, 1 << 16) for party in ("client-1", "server")),
    ],
)
def test_crash_or_restore_after_every_report(party, inline, tmp_path):
    baseline = deploy(PLAN, tmp_path / "baseline", inline=inline)
    assert list_sent_tags(baseline.parties["client-1"].reports) == [
        SessionKey.tag,
        *[Masked.tag] * 4,
    ]  # the moments, and 3 rounds

    for n_reports in range(1, len(baseline.parties[party].reports)):
        after = deploy(PLAN, tmp_path / str(n_reports), inline=inline, kill=(party, n_reports))
        assert after.killed and not after.troubles and not after.failures, n_reports
        assert after.results["server"].flat == pytest.approx(baseline.results["server"].flat, abs=1e-6)

        reports = after.parties["client-1"].reports
        if party == "server":
            assert list_sent_tags(reports).count(SessionKey.tag) == 1
        else:
            later_programs = dropwhile(lambda report: not isinstance(report, Began), reports[n_reports:])
            assert list_sent_tags(later_programs)[:1] in ([], [SessionKey.tag]), n_reports


@pytest.mark.parametrize(
    ("party", "inline"),
    [
        ("client-1", 100),
        *((party, 1 << 16) for party in ("client-1", "server")),
    ],
)
def test_crash_after_every_report_of_sums_without_renewal(party, inline, tmp_path):
    protocol = hs.FederatedGBDT(rounds=1, propose_trees=False, evaluation=hs.Evaluation(every=0, parties=0))
    trees = hs.Plan(protocol, hs.learners.BoostedTrees(max_depth=2, min_samples_leaf=2), hs.secure_sum())
    baseline = deploy(trees, tmp_path / "baseline", inline=inline)
    assert list_sent_tags(baseline.parties["server"].reports)[-7:-1] == [LeafTask.tag] * 6

    # These are the reports of the tree's two sums, and of the end of the setup.
    n_total = len(baseline.parties[party].reports)
    for n_reports in range(n_total - 20, n_total):
        after = deploy(trees, tmp_path / str(n_reports), inline=inline, kill=(party, n_reports))
        assert after.killed and not after.troubles and not after.failures, n_reports
        assert after.results["server"].equals(baseline.results["server"]), n_reports


def test_crash_costs_a_second_renewal_only_if_it_interrupts_a_sum_before_the_masking(tmp_path):
    reports = deploy(PLAN, tmp_path / "baseline").parties["client-1"].reports
    _, second_round, third_round, *_ = [index for index, report in enumerate(reports) if isinstance(report, Began)]
    answer = next(index for index in range(second_round, third_round) if isinstance(reports[index], Sent))

    # The report before the answer journals the masked input.
    for n_reports in range(second_round, third_round + 1):
        after = deploy(PLAN, tmp_path / str(n_reports), kill=("client-1", n_reports))
        n_keys = list_sent_tags(after.parties["client-0"].reports).count(SessionKey.tag)
        assert n_keys == (3 if second_round < n_reports < answer else 2), n_reports


def test_state_is_staged_before_the_client_waits_for_the_end_of_the_sum(tmp_path):
    reports = deploy(PLAN, tmp_path).parties["client-1"].reports
    last_answer = max(index for index, report in enumerate(reports) if isinstance(report, Sent))
    assert isinstance(reports[last_answer + 1], Staged)
