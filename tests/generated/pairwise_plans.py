"""Builds the plan and loads the data for one combination of components."""

import functools

import hansa as hs
from hansa.errors import ConfigError
from tests.generated.pairwise_components import build, build_pipeline, list_fields

SOURCES = {
    "plain": "",
    "weight": "&weight=extra",
    "ids": "&ids=extra",
    "split_by": "&split_by=time:extra",
    "test": "&test={folder}/held_out.csv",
    "ordinal": "&categories=ordinal",
    "standardize": "&standardize=global",
    "impute": "&missing=mean",
    "keep": "&missing=keep",
}
SLOW_STAGES = {"verifiable_sum", "encrypted_sum"}
"""These run one round, which is too short for the accuracy oracle."""
DEFAULTS = {
    "protocol": "fedavg", "stage": "mean", "learner": "mlp", "dtype": "float32", "source": "plain",
    "runtime": "simulator", "use": "none",
}  # fmt: skip
"""The cheapest level of each factor, which fills a combination wherever no other level covers a new pair."""


def make_plan(protocol, learner, stage, dtype, **changes):
    settings = {} if dtype == "float32" else {"dtype": dtype}
    if not settings.keys() <= list_fields("learners", learner).keys():
        raise ConfigError(f"{learner} has no dtype")
    changes |= {"bagging": True} if protocol == "boosting" and learner != "boosted_trees" else {}
    if stage == "dp_ftrl" and "sampling" in list_fields("protocols", protocol):
        changes["sampling"] = build("samplings", "round_robin")
    if stage in SLOW_STAGES and "rounds" in list_fields("protocols", protocol):
        changes["rounds"] = 1
    built = build("protocols", protocol, **changes)
    if "learner" not in built.uses and learner == DEFAULTS["learner"] and not settings:
        return hs.Plan(built, aggregation=build_pipeline(stage))
    return hs.Plan(built, build("learners", learner, **settings), build_pipeline(stage))


@functools.cache
def load(tables, source):
    dataset = hs.data.load(f"csv:{tables}/{source}.csv?target=y&party=site" + SOURCES[source].format(folder=tables))
    return dataset.partition(hs.data.ByColumn("site"))
