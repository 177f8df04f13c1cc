"""The defaults of a plan do not change a benchmark's published setting."""

import hansa as hs
from hansa.benchmarks.catalogue import BENCHMARKS
from hansa.benchmarks.planning import build_plan
from hansa.core.pipeline import stages

HEART = BENCHMARKS["heart-disease"]


def test_sites_keep_the_scales_and_the_optimizer_of_the_source():
    plan = build_plan(HEART, None, None, {}, reduced=False)

    assert not plan.protocol.scaling_request.reads_rows
    assert plan.learner.optimizer == hs.SGD(1e-3)


def test_updates_are_averaged_with_the_plain_mean_as_in_the_source():
    assert build_plan(HEART, None, None, {}, reduced=False).aggregation == hs.mean()


def test_secure_sum_weights_the_sites_as_the_published_mean_does():
    plan = build_plan(HEART, None, hs.clip(5.0) | hs.secure_sum(), {}, reduced=False)
    assert stages(plan.aggregation)[-1].weights == "examples"
