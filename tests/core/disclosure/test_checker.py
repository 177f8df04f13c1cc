"""What the output checker lets a site send, in both scopes."""

from dataclasses import dataclass, replace

import numpy as np
import pytest

from hansa.core.disclosure import (
    Cells,
    Combinations,
    DisclosureError,
    DisclosureRules,
    OutputChecker,
    Subset,
    Variation,
    assess,
)
from hansa.core.disclosure.study_supports import Sites
from hansa.core.disclosure.tallies import count_people
from hansa.errors import MessageRefused, PolicyRefused

POOLED = OutputChecker(5, DisclosureRules())
SITE = OutputChecker(5, DisclosureRules(scope="site"))
WARDS = Cells("count", (4,), lambda site: site.values, covers=("count",), margins="rows")
ALL_ROWS = Subset("rows", lambda site: np.ones(len(site), bool))


@dataclass
class Site:
    values: np.ndarray
    persons: np.ndarray | None = None
    weights: np.ndarray | None = None

    def __len__(self):
        return len(self.values)


def make_site(*ward_sizes, **options):
    return Site(np.repeat(np.arange(len(ward_sizes)), ward_sizes), **options)


def count_wards(site):
    return {"count": np.bincount(site.values, minlength=4).astype(float)}


def pool(checker, supports, sites):
    """Return the server's findings for the sum of the sites' tallies."""
    tallies = [checker.tally(supports, site) for site in sites]
    totals = {support.name: sum(tally[support.name] for tally in tallies) for support in supports}
    return assess(supports, totals, checker.criteria)


def release_wards(checker, site, findings):
    release = checker.release(count_wards(site), [WARDS], site, findings)
    return release.sums["count"].tolist(), release.is_partial


def test_pooled_scope_releases_a_cell_that_is_small_only_at_each_site():
    sites = [make_site(3, 10, 20, 30)] * 2
    assert release_wards(POOLED, sites[0], pool(POOLED, [WARDS], sites)) == ([3, 10, 20, 30], False)


def test_pooled_scope_withholds_a_small_cell_and_its_complement_at_every_site():
    sites = [make_site(3, 10, 20, 30), make_site(0, 10, 20, 30)]
    findings = pool(POOLED, [WARDS], sites)
    assert [release_wards(POOLED, site, findings) for site in sites] == [([0, 0, 20, 30], False)] * 2


def test_site_scope_does_not_trust_the_findings_of_the_server():
    site = make_site(3, 10, 20, 30)
    all_clear = {"count": WARDS.pass_all()}
    assert release_wards(POOLED, site, all_clear) == ([3, 10, 20, 30], False)
    assert release_wards(SITE, site, all_clear) == ([0, 0, 20, 30], True)


def test_site_scope_shows_the_server_no_small_count_in_a_tally():
    site = make_site(3, 10, 20, 30)
    assert POOLED.tally([WARDS], site)["count"][0].tolist() == [3, 10, 20, 30]
    assert SITE.tally([WARDS], site)["count"][0].tolist() == [0, 0, 20, 30]


def test_visible_sums_are_judged_at_the_site_whatever_the_scope():
    assert release_wards(POOLED, make_site(3, 10, 20, 30), None) == ([0, 0, 20, 30], True)


def test_site_with_a_rare_flag_sends_only_zeros():
    site = make_site(40, 1)
    supports = [ALL_ROWS, Variation("flag", ["flag"], lambda site: site.values[:, None].astype(float))]
    all_clear = {support.name: support.pass_all() for support in supports}

    assert not any(tally.any() for tally in SITE.tally(supports, site).values())
    assert SITE.release({"product": np.array([143.0])}, supports, site, all_clear).sums["product"] == 0


def test_cells_count_people_and_not_rows():
    persons = np.concatenate([np.arange(12) % 2, np.arange(2, 62)])
    site = make_site(12, 10, 20, 30, persons=persons)
    assert pool(POOLED, [WARDS], [site])["count"].tolist() == [True, True, False, False]
    assert not pool(POOLED, [WARDS], [replace(site, persons=None)])["count"].any()


def test_cell_with_a_dominant_weight_is_suppressed():
    site = make_site(12, 10, 20, 30, weights=np.append(100.0, np.ones(71)))
    lenient = OutputChecker(5, DisclosureRules(check_dominance=False))
    assert pool(POOLED, [WARDS], [site])["count"].tolist() == [True, True, False, False]
    assert not pool(lenient, [WARDS], [site])["count"].any()


def test_subset_may_leave_out_a_few_rows():
    first_ward = Subset("rows", lambda site: site.values == 0)
    assert pool(POOLED, [first_ward], [make_site(40, 5)])["rows"] == 40
    assert pool(POOLED, [first_ward], [make_site(40, 4)])["rows"] == 40


def test_indicators_of_all_other_wards_isolate_a_small_one():
    two_wards = Combinations("wards", ["a", "b"], lambda site: np.eye(3)[site.values][:, :2])
    pool(POOLED, [two_wards], [make_site(20, 30, 5)])
    with pytest.raises(DisclosureError, match="together, 'a', 'b' single out"):
        pool(POOLED, [two_wards], [make_site(20, 30, 4)])


def test_model_needs_a_little_over_three_rows_per_parameter():
    supports = [replace(ALL_ROWS, parameters=13)]
    sums = {"gradient": np.ones(13)}
    site = make_site(20)

    assert POOLED.release(sums, supports, site, pool(POOLED, supports, [site, site])).sums["gradient"].all()
    with pytest.raises(PolicyRefused, match="does not allow 13 parameters for 39 complete rows; use at most 12"):
        POOLED.release(sums, supports, site, pool(POOLED, supports, [site, make_site(19)]))


def test_tiny_site_takes_no_part():
    with pytest.raises(PolicyRefused, match="min_site_rows = 5"):
        POOLED.tally([WARDS], make_site(4))


def test_sum_without_a_support_does_not_leave():
    site = make_site(10, 10, 10, 10)
    with pytest.raises(PolicyRefused, match="the sum 'oldest'"):
        POOLED.release({**count_wards(site), "oldest": np.array(97.0)}, [WARDS], site)


@pytest.mark.parametrize("findings", [{}, {"count": np.zeros(3, bool)}, {"count": np.zeros(4, int)}])
def test_malformed_findings_are_refused(findings):
    with pytest.raises(MessageRefused, match="no valid finding for 'count'"):
        release_wards(POOLED, make_site(3, 10, 20, 30), findings)


@pytest.mark.parametrize(("plans_minimum", "expected"), [(1, [0, 5, 8, 0]), (8, [0, 0, 8, 0])])
def test_the_stricter_of_the_nodes_and_the_plans_min_rows_applies(plans_minimum, expected):
    checker = OutputChecker(5).for_plan(plans_minimum)
    site = make_site(4, 5, 8)
    cells = Cells("count", (4,), lambda site: site.values, covers=("count",))

    assert checker.release(count_wards(site), [cells], site).sums["count"].tolist() == expected


def test_a_sum_needs_rows_from_min_parties_sites():
    checker = replace(POOLED, min_parties=3)
    supports = [Sites("sites", ["rows"], lambda site: np.array([len(site)]))]

    for sites in (0.0, 3.0):
        checker.require_allowed_findings(supports, {"sites": np.array([sites])})
    for sites in (1.0, 2.0):
        with pytest.raises(PolicyRefused, match="min_parties = 3"):
            checker.require_allowed_findings(supports, {"sites": np.array([sites])})


def test_several_rows_of_one_person_count_once():
    assert count_people(np.array([7, 7, 7, 8, 9]), np.array([True, True, True, True, False])) == 2


@pytest.mark.parametrize("check_inference", [False, True])
@pytest.mark.parametrize("guards_inference", [False, True])
def test_check_inference_switches_only_its_own_supports(check_inference, guards_inference):
    checker = replace(SITE, check_inference=check_inference)
    supports = [replace(WARDS, guards_inference=guards_inference)]
    site = make_site(3, 10, 20, 30)

    is_exempt = guards_inference and not check_inference
    assert checker.release(count_wards(site), supports, site).sums["count"][0] == (3 if is_exempt else 0)


def test_per_site_output_needs_the_owners_consent():
    replace(POOLED, allows_per_site_output=True).require_per_site_output()
    with pytest.raises(PolicyRefused, match="per_site_output"):
        POOLED.require_per_site_output()


def test_finding_with_too_many_cells_is_refused():
    with pytest.raises(MessageRefused, match="no valid finding"):
        POOLED.require_allowed_findings([WARDS], {"count": np.zeros(5, bool)})


def test_site_of_exactly_min_site_rows_takes_part():
    assert release_wards(POOLED, make_site(5), None) == ([5, 0, 0, 0], False)
