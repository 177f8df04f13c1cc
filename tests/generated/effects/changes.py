"""How to change a setting, where its type does not suggest a value or the usual scenario would not show its effect.

By default a flag is flipped, an integer is raised by 1, a float is halved or set from 0 to 0.1, a choice becomes another one,
and the models must change.
"""

import dataclasses
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import hansa as hs
from hansa.analytics import RecordLevelDP
from hansa.core.pipeline import stages
from hansa.distillation import Distillation
from hansa.horizontal import EarlyStopping, Evaluation, PersonalizationBaselines
from hansa.horizontal.fedbuff import Staleness
from hansa.incentives import Attribution
from hansa.learners.boosting.gradient_boosting import GradientBoosting
from hansa.learners.schedules import Exponential
from hansa.plan import DataSpec
from hansa.privacy.dp_sgd import ExampleBudget
from hansa.simulation.engine.network import Crash, Device, Devices, FaultPlan
from hansa.simulation.plan_data import load_role_data
from hansa.vertical import Binning
from hansa.vertical.linear.point_scale import PointSettings
from tests.generated import small_driver, small_learners
from tests.generated.pairwise_components import build, write_table
from tests.generated.protocols.recipes import load_plan, simulate_recipe
from tests.generated.small_learners import build_learner, make_batch_norm_network, make_data


@dataclass(frozen=True)
class Change:
    """The change of one setting.

    Args:
        value: the new value; by default one that its type suggests.
        aspect: the key of :data:`~tests.generated.effects.scenario.ASPECTS` that must differ.
        given: changes of the scenario by path, which apply to both runs; or a function ``(scenario, folder)`` that
            returns them. A path that starts with a dot names a sibling of the setting.
        derive: instead of ``value``, a function of the present value.
    """

    value: Any = None
    aspect: str = "models"
    given: Mapping | Callable = field(default_factory=dict)
    derive: Callable | None = None


DP_SGD = hs.learners.DPSGDConfig(noise_multiplier=0.5, max_grad_norm=0.5)
OPACUS = hs.learners.OpacusConfig(sample_rate=0.5, steps=2, noise_multiplier=0.5, max_grad_norm=0.5)
PARTS = {
    "optimizer": (hs.SGD(0.1), hs.Adam(0.01)),
    "dp_sgd": (DP_SGD,),
    "evaluation": (Evaluation(),),
    "compare": (PersonalizationBaselines(local_epochs=2),),
    "stop": (EarlyStopping(),),
    "staleness": (Staleness(),),
    "distillation": (Distillation(),),
    "trees": (GradientBoosting(),),
}
"""The settings that are groups of settings, each with an instance of every class whose fields are to be changed."""


INVALID = "invalid"
"""In place of an aspect: the component has the field, but its constructor must refuse every other value by name."""


def set_fields(**values):
    """Return a ``derive`` that changes fields of the present value."""
    return lambda present: dataclasses.replace(present, **values)


def _slow_down(seconds=30.0, **others):
    return {"options.devices": Devices(named={"south": Device(latency=seconds)}), **others}


def _crash(quorum, *parties):
    crashes = tuple(Crash(party, at=0.0) for party in ("south", *parties))
    return {"options.faults": FaultPlan(crashes=crashes), "protocol.quorum": quorum}


def _give_server_examples(scenario, folder):
    x, y = small_learners.make_arrays(5)
    path = write_table(folder / "server.csv", dict(zip("abcd", 3 * x[:3].T, strict=True)) | {"y": y[:3] * 0 + 2})
    return {"options.server": f"csv:{path}?target=y"}


def _watch_loss(**settings):
    """Return a scenario's changes for early stopping on the test loss."""
    return {"protocol.stop": EarlyStopping(metric="test_loss", **settings)}


def _watch_parties(**settings):
    """Do as :func:`_watch_loss` does, for a protocol that has no global model to test."""
    return {"protocol.evaluation.parties_every": 1, "protocol.stop": EarlyStopping(metric="party_loss", **settings)}


def _set_together(path, **values):
    """Return a ``given`` for settings of one component that are valid only together."""
    return lambda scenario, folder: {path: dataclasses.replace(scenario.get(path), **values)}


def _without_test_sets(scenario, folder, parties=4, **others):
    """Return a scenario's changes for data whose parties mark no test rows, as a cross-validation needs it."""
    marked = make_data(parties, "binary" if isinstance(scenario.protocol, hs.FederatedGBDT) else "classes")
    trains = {name: marked.shard(index).train for index, name in enumerate(marked.names)}
    return {"data": hs.data.from_parties({name: (train.x, train.y) for name, train in trains.items()}), **others}


def _add_rare_flag(scenario, folder):
    """Return a scenario's changes for a model with a flag that one row has, behind a secure sum."""
    rows = [[index % 7, index % 11, float(index == 0)] for index in range(120)]
    data = hs.data.arrays(rows, [0, 1] * 60, features=["a", "b", "flag"]).partition(hs.data.IID(), parties=3)
    query = hs.analytics.Regression(formula="a ~ b + flag")
    return {"data": data, "protocol.query": query, "before": (hs.clip(1.0),), "stage": hs.secure_sum()}


def _keep_history(scenario, folder):
    return {"options.inputs": {"history": scenario.run().run}}


SAMPLED = {"protocol.cohort": 2}
TWO_SITES = Devices(
    named={"north": Device(site="a"), "south": Device(site="b"), "west": Device(site="a"), "east": Device(site="b")},
    apart=1.0,
)
GOSSIP = "d_psgd|gradient_tracking|exact_diffusion|d2|push_sum|gosgd|choco"
PERSONAL_LAYERS = "fedper|fedrep|fedbn|lg_fedavg"
NOISY_QUERY = _set_together(
    "protocol",
    record_level_dp=RecordLevelDP(5.0),
    query=hs.analytics.Statistics(columns=("a",), low=(-4.0,), high=(4.0,)),
)
NOISY_HISTOGRAMS = _set_together("protocol", record_level_dp=RecordLevelDP(5.0), ranges=((-4.0, 4.0),))
FULL_BUFFER = {"protocol.buffer_size": 4}
ATTACKED = {"options.attacks": (build("attacks", "sign_flip", parties=("south",), scale=6.0),), "protocol.rounds": 6}

ROUNDS_AND_EVALUATION = {
    "protocols:*:cohort": Change(3),
    "protocols:*:sampling": Change(build("samplings", "round_robin"), given=SAMPLED),
    "protocols:*:over_selection": Change(2.0, "course", SAMPLED),
    "protocols:*:deadline": Change(10.0, "course", _slow_down(**{".deadline": 900.0})),
    "protocols:*:quorum": Change(1.0, "course", _crash(0.5)),
    # A secure sum would miss the quorum already in the agreement on the scaling, which cannot be skipped.
    "protocols:*:missed_quorum": Change("skip", "course", _crash(1.0) | {"stage": hs.mean()}),
    "protocols:*:broadcast": Change(hs.quantize(bits=2)),
    "protocols:*:retrain": Change(given=_give_server_examples),
    "protocols:*:attribution": Change(Attribution("shapley"), "records"),
    "protocols:*:evaluate_every": Change(aspect="records"),
    "protocols:*:evaluation.*": Change(aspect="records"),
    "protocols:*:evaluation.parties": Change(1, "records"),
    "protocols:*:evaluation.held_out_clients": Change(aspect="records", given={"data": make_data(5)}),
    "protocols:*:evaluation.fold": Change(given=partial(_without_test_sets, **{".folds": 2})),
    "protocols:*:evaluation.folds": Change(given=_without_test_sets),
    "protocols:*:evaluation.held_out_site": Change("south", given=partial(_without_test_sets, parties=5)),
    # With a loss that is maximized, the best model is not the last.
    "protocols:*:evaluation.keep_best": Change(aspect="best model", given=_watch_loss(mode="max")),
    "protocols:*:evaluation.compare": Change(PARTS["compare"][0], "records"),
    "protocols:boosting:evaluation.compare": Change(PersonalizationBaselines(), "records"),
    "protocols:*:evaluation.compare.models": Change(("global",), "records"),
    # The test loss meets the target in round 0, whereas the training loss is reported from round 1.
    "protocols:*:stop.metric": Change("train_loss", "course", _watch_loss(target=100.0)),
    "protocols:*:stop.target": Change(100.0, "course", _watch_loss()),
    "protocols:*:stop.patience": Change(1, "course", _watch_loss(mode="max") | {"protocol.rounds": 5}),
    "protocols:*:stop.mode": Change("max", "course", _watch_loss(target=0.0)),
}
HORIZONTAL = {
    "protocols:fedper|fedrep|fedbabu|lg_fedavg:head": Change(("*bias",)),
    # With these batches, no fold leaves BatchNorm a batch of one example.
    "protocols:fedbn:evaluation.fold": Change(
        given=partial(_without_test_sets, **{".folds": 2, "learner.batch_size": 32})
    ),
    "protocols:fedbn:evaluation.folds": Change(given=partial(_without_test_sets, **{"learner.batch_size": 32})),
    "protocols:fedbabu:finetune_epochs": Change(aspect="records"),
    "protocols:fedex:learning_rates": Change((0.5, 2.0)),
    "protocols:fedex:local_epochs": Change((2, 3)),
    "protocols:fedex:proximal": Change((0.5, 1.0)),
    "protocols:fedexp:max_server_learning_rate": Change(1.0),
    "protocols:federaser:epochs": Change(given=_keep_history),
    "protocols:rolora:alternating_tensors": Change(derive=lambda patterns: patterns[::-1]),
    "protocols:flora|hetlora:ranks": Change({"north": 1}),
    "protocols:fedbuff:concurrency": Change(3),
    "protocols:fedbuff:max_staleness": Change(1, given={".buffer_size": 1, ".rounds": 6}),
    "protocols:evaluate:rows": Change("held_out", "assessments"),
    "protocols:evaluate:site": Change("north", "assessments"),
    "protocols:evaluate:trained_sites": Change({"north": ""}, "assessments"),
    "protocols:evaluate:knows_sites": Change(aspect="assessments"),
    "protocols:evaluate:chose_round": Change(aspect="assessments", given={".trained_sites": {"north": ""}}),
    "protocols:evaluate:weights|signature": Change("another model's", "course"),
    "protocols:evaluate:other_name|other_weights|other_signature|by": Change("another model's"),
    "protocols:evaluate:other_learner": Change(hs.learners.Softmax()),
    "protocols:evaluate:keeps_parts": Change(aspect="assessments", given={".trained_sites": {"north": ""}}),
    "protocols:fedbuff:deadline": Change(10.0, "course", _slow_down() | FULL_BUFFER),
    "protocols:fedbuff:quorum": Change(1.0, "course", _crash(0.5) | FULL_BUFFER),
    "protocols:fedbuff:missed_quorum": Change("skip", "course", _crash(1.0) | FULL_BUFFER),
    "protocols:fedbuff:staleness.b": Change(0.0, given={".kind": "hinge"}),
    "protocols:hierarchical:edges|cohort": Change(1),
    "protocols:hierarchical:edge_quorum": Change(1.0, "course", _crash(1.0)),
    "protocols:hierarchical:grouping": Change(given={"options.devices": TWO_SITES}),
    "protocols:hierarchical:evaluation.held_out_clients": Change(aspect=INVALID),
    "protocols:hierarchical:evaluation.held_out_site": Change("south", INVALID),
    f"protocols:{GOSSIP}:topology": Change(build("topologies", "star")),
    f"protocols:{GOSSIP}:placement": Change(given={"options.devices": TWO_SITES}),
    "protocols:d_psgd:clip_radius": Change(0.01),
    "protocols:gosgd:evaluate_every": Change(aspect=INVALID),
    "protocols:gosgd:quorum": Change(
        0.5, given={"options.devices": Devices(named={"south": Device(examples_per_second=0.1)})}
    ),
    "protocols:choco:codec": Change(hs.top_k(0.5)),
    "protocols:fedmd|one_shot:learners": Change({"north": build_learner("softmax")}),
    "protocols:*:distillation.batch_size": Change(5),
    "protocols:fedgkt:body": Change(derive=set_fields(hidden=(5,))),
    "protocols:fedgkt:head": Change(hs.learners.MLP(hidden=(5,))),
    "protocols:one_shot:distillation.optimizer.schedule": Change(Exponential(0.5, over="epochs")),
    "protocols:boosting:record_level_dp": Change(RecordLevelDP(1.0), given=NOISY_HISTOGRAMS),
    "protocols:boosting:additive_bends": Change(given={".propose_trees": True}),
    "protocols:boosting:ranges": Change(((-2.0, 2.0),), given=NOISY_HISTOGRAMS),
    f"protocols:{PERSONAL_LAYERS}:stop.metric": Change("train_loss", "course", _watch_parties(target=100.0)),
    f"protocols:{PERSONAL_LAYERS}:stop.target": Change(100.0, "course", _watch_parties()),
    f"protocols:{PERSONAL_LAYERS}:stop.patience": Change(1, "course", _watch_parties(mode="max")),
    f"protocols:{PERSONAL_LAYERS}:stop.mode": Change("max", "course", _watch_parties(target=0.0)),
}

LEARNERS = "learners|torch|mlp"
LORA = "rolora|fedex_lora|flora|hetlora"
OPTIMIZERS = {
    "*:*:*optimizer.nesterov": Change(given={".momentum": 0.5}),
    "*:*:*optimizer.schedule": Change(Exponential(0.5)),
    "torch|mlp:cross_site|one_shot:optimizer.schedule": Change(Exponential(0.5, over="steps")),  # they have one round
    "*:*:*optimizer.betas": Change((0.5, 0.5)),
    "*:*:*optimizer.eps": Change(0.1),
}
MANAGED_LEARNERS = {
    f"{LEARNERS}:*:dp_sgd": Change(DP_SGD),
    f"{LEARNERS}:*:metrics": Change(("balanced_accuracy",), "records"),
    f"{LEARNERS}:*:keep_optimizer": Change(given={".optimizer.momentum": 0.5}),
    # A round is one party's turn, and the state acts in its second.
    "torch|mlp:cyclic:keep_optimizer": Change(given={".optimizer.momentum": 0.5, "protocol.rounds": 6}),
    f"{LEARNERS}:*:hidden": Change((5,)),
    f"{LEARNERS}:*:class_weights|class_weight": Change((1.0, 2.0, 3.0)),
    f"{LEARNERS}:*:roles": Change({"*0.bias": "local"}),
    f"{LEARNERS}:*:max_grad_norm": Change(0.01),
    f"{LEARNERS}:*:layer_lr_scales": Change({"0": 0.5}),
    f"{LEARNERS}:*:unfreeze_at_round": Change({"0": 2}),
    f"{LEARNERS}:*:buffers": Change(given={".model": make_batch_norm_network}),
    f"{LEARNERS}:*:model": Change(small_learners.make_network),
    f"{LEARNERS}:*:loss": Change({"name": "cross_entropy", "weight": [1.0, 2.0, 3.0]}),
    f"{LEARNERS}:*:device": Change("cuda:99"),
    f"torch:{LORA}|fedmd|fedgkt:buffers": Change(),
    "torch:perfedavg|pfedme:steps": Change(3),  # their own local_steps are 2 here
    "mlp:fedgkt:classes": Change(aspect="course"),
    f"torch:{LORA}:roles": Change({"body.base_layer.bias": "local"}),
    f"torch:{LORA}:layer_lr_scales": Change({"body": 0.5}),
    f"torch:{LORA}:unfreeze_at_round": Change({"body": 2}),
    "mlp:*:loss": Change("mse", INVALID),
    "learners:mlp:loss": Change("mse", given={".classes": None}),
    "learners:linear:loss": Change("auto", given={"data": make_data()}),
    f"{LEARNERS}:*:dp_sgd.budget": Change(ExampleBudget(2.0, 1e-5, 3), INVALID),  # beside a noise multiplier
    f"{LEARNERS}:*:batch_size": Change(16),
    "learners:linear:metrics": Change(("r2",), "records"),
}
OTHER_LEARNERS = {
    "learners:torch_loop:dp_sgd": Change(OPACUS),
    "learners:torch_loop:model": Change(make_batch_norm_network),
    "learners:torch_loop:train": Change(partial(small_learners.train, learning_rate=0.05)),
    "learners:torch_loop:test": Change(lambda model, batches: {"loss": 1.0}, "records"),
    "learners:torch_loop:loss": Change({"name": "cross_entropy", "weight": [1.0, 2.0, 3.0]}, "records"),
    "learners:lightning:model": Change(partial(small_learners.make_lightning_module, make_batch_norm_network)),
    "learners:lightning:trainer": Change({"gradient_clip_val": 0.01}),
    "learners:lightning:data": Change("tests.generated.small_learners:make_arrays"),
    "learners:hugging_face:model": Change(partial(small_learners.make_model_with_loss, make_batch_norm_network)),
    "learners:hugging_face:trainer": Change(partial(small_learners.make_trainer, learning_rate=0.05)),
    "learners:keras:model": Change(partial(small_learners.make_keras_model, momentum=0.5)),
    "learners:keras:keep_optimizer": Change(given={".model": partial(small_learners.make_keras_model, momentum=0.5)}),
    "learners:keras:callbacks": Change(small_learners.make_keras_callbacks),
    "learners:keras:roles": Change({"head*": "local"}),
    "learners:jax:model": Change((partial(small_learners.init_jax, scale=0.1), small_learners.apply_jax)),
    "learners:jax:loss": Change(lambda output, target: (output[target] - 1) ** 2),
    "learners:jax:training": Change({"gain": 2.0}),
    "learners:script:program": Change("missing"),
    "learners:script:config": Change({"steps": 1}),
    "learners:script|flower:initial": Change(partial(small_learners.make_vectors, 0.5)),
    "learners:script|flower:roles": Change({"head": "local"}),
    "learners:flower:app": Change(derive=lambda app: small_learners.make_flower_app(pull=0.5)),
    "learners:flower:program": Change("train", INVALID),
    "learners:flower:args": Change(("--epochs", "2"), INVALID),
    "learners:flower:shares_process": Change(True, INVALID),
    "learners:flower:run_config|train_config": Change({"extra": 1.0}),
    "learners:flower:train_schedule": Change({"extra": (1.0, 2.0)}),
    "learners:flower:evaluate_config": Change({"extra": 1.0}, "records"),
    "learners:flower:evaluate_schedule": Change({"extra": (1.0, 2.0)}, "records"),
    "learners:flower:round_keys": Change(("other-round",)),
    "learners:flower:converted_run_config": Change({"extra": 1.0}, "course"),
    "learners:flower:buffers": Change(given={".roles": {"head": "statistic"}}),
    "learners:flower:arrays_key|config_key": Change("unknown", "course"),
    "learners:flower:weight_key|loss_key": Change("other", "records"),
    "learners:sklearn:estimator": Change("sklearn.linear_model:LogisticRegression", given={".params": {}}),
    "learners:sklearn:params": Change(derive=lambda params: params | {"alpha": 0.1}),
    "learners:pretrained:base": Change(partial(small_learners.make_base, width=3)),
    "learners:pretrained:head": Change(derive=set_fields(epochs=2)),
    "learners:boosted_trees:loss": Change("squared_error"),
    "learners:boosted_trees:classes": Change(3),
    "learners:boosted_trees:adaptive_bins": Change(given={".max_bins": 64}),
    "learners:boosted_trees:min_split_gain": Change(5.0),
    "learners:boosted_trees:num_parallel_tree": Change(given={".subsample": 0.5}),
    "learners:xgboost|lightgbm:params": Change(derive=lambda params: {**params, "learning_rate": 0.05}),
}

STAGES = {
    "stages:clip:clip_norm": Change(0.01),
    "stages:clip:reports_clipping": Change(aspect="course", given={".clip_norm": 0.01}),
    "stages:adaptive_clip:quantile|learning_rate|initial_bound": Change(given={".initial_bound": 0.05}),
    "stages:adaptive_clip:zero_above": Change(1.0, given={".initial_bound": 0.05}),
    "stages:adaptive_clip:max_norm": Change(0.01),
    "stages:adaptive_clip:estimation_rounds": Change(0.5, given={".max_norm": 1.0, ".initial_bound": 0.1}),
    "stages:centered_clip:radius|steps": Change(given={".radius": 0.05}),
    "stages:krum:byzantine": Change(6, given={"data": make_data(15), "protocol.cohort": 15}),
    "stages:screen:max_norm_ratio": Change(2.0, given=ATTACKED | {".max_cosine_z": 1000.0}),
    "stages:screen:max_cosine_z": Change(0.1),
    "stages:quarantine:strikes": Change(1.5, given=ATTACKED),
    "stages:quarantine:decay": Change(0.7, given=ATTACKED),
    "stages:quarantine:outlier_threshold": Change(100.0, given=ATTACKED),
    "stages:quarantine:released": Change(("south",), given=ATTACKED),
    "stages:norm_bound:median_multiple": Change(1.5),
    "stages:fed_mgda:epsilon": Change(0.01),
    "stages:dnc:sample": Change(2),
    "stages:dnc:repeats": Change(given={".sample": 2}),
    "stages:fltrust:trusted": Change("south"),
    "stages:*_sum|secure_groups:max_colluding_fraction": Change(0.0, "privacy statement"),
    "stages:*_sum|secure_groups:bits": Change(16, "messages"),
    "stages:*_sum:weights": Change("examples", INVALID),
    "stages:*_sum:max_weight": Change(20.0, given=_set_together("stage", weights="examples", max_weight=40.0)),
    "stages:encrypted_sum:key_holders": Change(5, "messages"),
    "stages:encrypted_sum:scheme": Change("paillier", "messages"),
    "stages:encrypted_sum:security": Change(aspect="messages"),
    "stages:verifiable_sum:linf_bound": Change(0.01),
    "stages:secure_groups:rule": Change(build("stages", "meamed")),
    "stages:secure_groups:min_group_size": Change(4, "privacy statement"),
    "stages:dp_ftrl:correlation": Change(build("correlations", "banded", bands=1)),
    "stages:skellam:rdp_only": Change(aspect="privacy statement"),
    "stages:soteria:fraction": Change(0.6),
    "stages:soteria:layer": Change("layers.1.weight"),
    "stages:count_sketch:rows": Change(3),
    "stages:zstd:level": Change(22, "messages"),
}


def _reload(replace_rows=list, options=""):
    """Return a ``given`` that loads the vertical tables again, with other rows or further options for the guest."""

    def load(scenario, folder):
        sources = {}
        for node in ("north", "south"):
            header, *rows = (folder / f"{node}.csv").read_text().splitlines()
            path = folder / f"{node}-changed.csv"
            path.write_text("\n".join([f"{header},days", *(f"{row},{1 + len(row) % 3}" for row in replace_rows(rows))]))
            sources[node] = f"csv:{path}?ids=id"

        roles = {"guest": {"north": f"{sources['north']}&target=sick{options}"}, "host": {"south": sources["south"]}}
        return {"data": load_role_data(hs.Plan(scenario.protocol, data=DataSpec(roles=roles)))}

    return load


def _for_counts(scenario, folder):
    return _reload()(scenario, folder) | {".family": "poisson"}


def _sum_securely(scenario, folder):
    plan, data = load_plan(folder, "analysis_quantiles")
    clip, secure_sum = stages(plan.aggregation)
    return {"data": data, "before": (clip,), "stage": secure_sum}


def _serve_scorecard(scenario, folder):
    return {"options.inputs": {"model": simulate_recipe(folder, "scorecard")}}


VERTICAL = {
    "protocols:*:align": Change(derive=set_fields(min_intersection=1000), aspect="course"),
    "protocols:psi:split": Change(hs.vertical.Split(seed=1), "messages"),
    "protocols:*:key": Change(("number",), "course"),
    "protocols:*:scheme": Change(
        derive=lambda scheme: "okamoto-uchiyama" if scheme == "paillier" else "paillier", aspect="messages"
    ),
    "protocols:*:security_level": Change("112-bit", "messages"),
    "protocols:*:categorical": Change({"guest": (0,)}),
    "protocols:*:label_epsilon": Change(1.0),
    "protocols:*:test": Change(0.2),
    "protocols:*:family": Change("linear"),
    "protocols:*:exposure": Change("days", given=_for_counts),
    "protocols:*:offset": Change("days", given=_for_counts),
    "protocols:psi|unbalanced_psi:duplicates": Change(aspect="course", given=_reload(lambda rows: [rows[0], *rows])),
    "protocols:joint_correlation:share_weights": Change(given=_reload(options="&weight=days")),
    "protocols:joint_prediction:label_epsilon": Change(1.0, "privacy statement"),
    "protocols:*:share_reasons": Change(("south",), "messages", given=_serve_scorecard),
    "protocols:joint_prediction:stability": Change(given=_serve_scorecard),
    "protocols:information_value|feature_selection:binning": Change({"c": Binning(cuts=(0.5,))}),
    "protocols:information_value|feature_selection:trend": Change("descending", given={".min_bin_share": 0.1}),
    "protocols:information_value|feature_selection:min_bin_rows": Change(
        1, given={".min_bin_share": 0.2, ".binning": {"c": Binning(cuts=(1.5,))}}
    ),
    "protocols:prediction_service:idle": Change(7200.0, "course"),
    "protocols:prediction_service:max_scores_per_id": Change(30, "privacy statement"),
    "protocols:prediction_service:days": Change(0.5, "course"),
    "protocols:mpc_regression:bands": Change(2),
    "protocols:mpc_regression:scorecard": Change(PointSettings(bad_class="yes"), given={".bands": 2}),
    "protocols:mpc_regression:binning": Change({"c": Binning(cuts=(0.5,))}, given={".bands": 2}),
    "protocols:prediction_service:max_rows_per_day": Change(1, "answers"),
    "protocols:information_value:woe_encode": Change(given={".min_bin_share": 0.1}),
    "protocols:feature_selection:min_information_value": Change(100.0),
    "protocols:feature_selection:max_vif": Change(1.001),
    "protocols:feature_selection:min_bin_share": Change(0.3),
    "protocols:split_learning|vertical_regression:evaluate_every": Change(aspect="records", given={".test": 0.2}),
    "protocols:split_learning:label_auc": Change(
        0.7, given=_set_together("protocol", label_defense="marvell", label_auc=0.6)
    ),
    "protocols:split_learning:label_dcor_weight": Change(given={".label_defense": "max_norm"}),
    "protocols:split_learning:patience": Change(
        1, "course", {".validation_fraction": 0.3, ".epochs": 20, ".optimizer": hs.learners.Adam(0.3)}
    ),
    "protocols:split_learning:noise_multiplier": Change(given={".embedding_clip_norm": 1.0}),
    "protocols:vertical_regression:optimizer.weight_decay": Change(aspect=INVALID),
    "protocols:vertical_regression:l1": Change(given={".optimizer": hs.SGD(0.1)}),
    "protocols:mpc_regression:batch_size": Change(32),
    "protocols:secureboost:security_level": Change("112-bit", "messages", {".scheme": "okamoto-uchiyama"}),
    "protocols:secureboost:trees.patience": Change(
        1, given={".validation_fraction": 0.3, ".learning_rate": 1.0, ".rounds": 10}
    ),
    "protocols:secureboost:trees.other_rate": Change(given={".top_rate": 0.5}),
    "protocols:analysis:min_rows": Change(1000, "course"),
    "protocols:analysis:max_abs_sum": Change(1.0, "course", _sum_securely),
    "protocols:psi:method": Change("ecdh", "messages"),
    "protocols:psi:min_intersection": Change(1000, "course"),
    "protocols:secureboost:trees.categorical": Change((0,), INVALID),
    "protocols:split_learning:bottom": Change(derive=set_fields(hidden=(5,))),
    "protocols:split_learning:top": Change(hs.learners.MLP(hidden=(5,))),
    "protocols:mpc_regression:classes": Change(2, "messages"),
    "protocols:mpc_regression:security_level": Change("112-bit", "messages", {".encryption": "toy"}),
    "protocols:mpc_regression:encryption": Change("toy", "messages"),
    "protocols:analysis:query": Change(derive=set_fields(columns=("a",))),
    "protocols:analysis:record_level_dp": Change(RecordLevelDP(5.0)),
    "protocols:analysis:rare_terms": Change("omit", "course", _add_rare_flag),
}

FLEETS = {
    "protocols:fleet*:population": Change("the-tablets-of-another-app", "messages"),
    "protocols:fleet*:over_selection": Change(2.0, "records", {"data": make_data(12), ".over_selection": 1.0}),
    "protocols:fleet*:deadline": Change(10.0, "course", _slow_down(**{".deadline": 900.0})),
    "protocols:fleet*:differential_privacy": Change(aspect="privacy statement"),
    "protocols:fleet:min_separation": Change(
        2, "privacy statement", {"data": make_data(12), ".differential_privacy": True}
    ),
    "protocols:fleet:server_optimizer": Change(hs.learners.ServerAdam(0.1)),
    "protocols:fleet:metrics_share": Change(0.0, "records"),
    "protocols:fleet:max_loss": Change(0.1, "records"),
    "protocols:fleet:missed_quorum": Change("stop", "course", _crash(1.0)),
    "protocols:fleet_statistics:cohort": Change(3, "records", {"data": make_data(12)}),
    "protocols:fleet_statistics:quorum": Change(1.0, "course", {".cohort": 4, "data": make_data(4)} | _crash(0.5)),
    "protocols:fleet_statistics:means": Change({"target": (0.0, 2.0), "b": (-1.0, 1.0)}, "messages"),
    "protocols:fleet_statistics:histograms": Change({"a": (0.0,)}),
    "stages:helper_sum:independent_helper": Change(aspect="privacy statement"),
}

ASKS_QUERY = {".main": small_driver.ask_query, ".queries": {"target": hs.analytics.Statistics(("target",))}}
DRIVERS = {
    "protocols:driver:main": Change(small_driver.train, "records"),
    "protocols:driver:config": Change({"lr_scale": 0.5}),
    "protocols:driver:visibility": Change("sums", "messages"),
    "protocols:driver:max_journal_size": Change(1, "course"),
    "protocols:driver:evaluations": Change(0, "records"),
    "protocols:driver:queries": Change({"target": hs.analytics.Statistics(("target", "0"))}, "messages", ASKS_QUERY),
    "protocols:driver:min_rows": Change(1000, "course", ASKS_QUERY),
}

CHANGES = (
    ROUNDS_AND_EVALUATION
    | OPTIMIZERS
    | HORIZONTAL
    | MANAGED_LEARNERS
    | OTHER_LEARNERS
    | STAGES
    | VERTICAL
    | FLEETS
    | DRIVERS
)
"""By pattern ``group:component:setting``. The last pattern that matches a case applies."""
