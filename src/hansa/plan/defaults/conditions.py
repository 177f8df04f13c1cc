"""The conditions that the rows of ``table.toml`` name under ``when``.

Each is a question about the plan as the earlier rows have left it. It is asked only if the plan has a component that the row
names, and if the row's earlier conditions hold.
"""

from __future__ import annotations

from typing import Final

from hansa.config import schema
from hansa.core.capabilities import get_client_weights, get_learner_facts, list_requirements
from hansa.core.introspection import get_field_values
from hansa.core.learner import SupportsOutputScale, uses_dp_sgd
from hansa.core.pipeline import Codec, stages
from hansa.core.privacy.events import is_mechanism
from hansa.core.table.spelling import fold
from hansa.core.terms import PartyShare
from hansa.plan.defaults.draft import PlanDraft
from hansa.plan.party_counts import needs_full_quorum
from hansa.plan.preparation import AUTO, BENDS, may_read_table, read_source_options
from hansa.plan.private_setup import explain_no_setup, lacks_entries
from hansa.plan.role_options import list_source_options

_MANY_PARTIES: Final = 100
_MIN_EVALUATING_CLIENTS: Final = 500
_VERY_FEW_ROUNDS: Final = 5
_FEW_REPORTS: Final = 5
_CROSS_ENTROPIES: Final = ("cross_entropy", "logistic", "nll", "bce_with_logits")
_WITH_ANY_OPTIMIZER: Final = (
    *("fedavg", "fedprox", "fedavgm", "fedadagrad", "fedadam", "fedyogi", "fedexp", "fedsam", "fedlc", "moon", "fedex"),
    *("ditto", "perfedavg", "fedper", "fedrep", "lg_fedavg", "fedbabu", "ifca", "afl", "term"),
    *("fedbuff", "hierarchical", "cyclic", "cross_site", "federaser", "d_psgd", "push_sum", "gosgd", "choco"),
)
_FITS_ON_TRAINING_ROWS: Final = ("feature_selection", "information_value", "joint_correlation")


# The data and the task


def reads_table(plan: PlanDraft) -> bool:
    """Return whether the plan names a table or one of its columns. Arrays and images keep their learner's defaults."""
    names_data = bool(plan.data or plan.target or plan.targets)
    return names_data and may_read_table(plan.data)


def may_train_on_images(plan: PlanDraft) -> bool:
    """Return whether the learner may get images, in Hansa's own process.

    A fleet's devices train an exported model, and a bundle's model runs in a process that the node's launcher starts.
    """
    return not (reads_table(plan) or plan.facts.fleet.population or plan.code)


def generates_text(plan: PlanDraft) -> bool:
    """Return whether the learner is a language model with LoRA adapters."""
    return get_learner_facts(plan.learner).generates_text


def classifies(plan: PlanDraft) -> bool:
    """Return whether the plan says that it predicts classes or findings."""
    return plan.preparation.get("task") == "classification" or bool(plan.targets)


def regresses(plan: PlanDraft) -> bool:
    """Return whether the plan says that it predicts a number."""
    return plan.preparation.get("task") == "regression" and not has_survival_times(plan)


def has_survival_times(plan: PlanDraft) -> bool:
    """Return whether the plan or its source names a column of events."""
    return "event" in plan.preparation or "event" in read_source_options(plan.data)


def leaves_regression_loss_open(plan: PlanDraft) -> bool:
    """Return whether the plan or its source says that the target is a plain number, and the learner would guess its loss."""
    options = read_source_options(plan.data)

    # A source's options describe its own target, and not one that the plan puts in its place.
    source_target = fold(str(options.get("target", "")))
    is_redefined = source_target in map(fold, plan.variables)
    if source_target and (is_redefined or plan.targets or fold(plan.target) not in ("", source_target)):
        options = {}

    options |= {option: value for option, value in plan.preparation.items() if value != AUTO}
    is_plain_number = options.get("task") == "regression" and not (options.get("event") or options.get("exposure"))
    return is_plain_number and get_learner_facts(plan.learner).infers_loss


def asks_for_bends(plan: PlanDraft) -> bool:
    """Return whether the plan gives its numbers bends."""
    return bool(plan.preparation.get(BENDS))


def holds_out_latest_rows(plan: PlanDraft) -> bool:
    """Return whether the plan splits its rows by time, and holds some of them out."""
    source_split = read_source_options(plan.data).get("split_by", "")
    split_by = str(plan.preparation.get("split_by", source_split))
    has_test_rows = plan.data is None or bool(plan.data.test)
    return split_by.startswith("time") and has_test_rows


# Horizontal training and its evaluation


def invites_every_party(plan: PlanDraft) -> bool:
    """Return whether the plan samples no cohort, and says nothing of dropouts."""
    return needs_full_quorum(plan.protocol)


def covers_whole_regions(plan: PlanDraft) -> bool:
    """Return whether each edge of a hierarchy invites all the clients that the plan has named for it."""
    return plan.get_protocol_setting("cohort") is None


def accepts_any_optimizer(plan: PlanDraft) -> bool:
    """Return whether the algorithm's formulas do not assume that the local optimizer is SGD."""
    return plan.protocol_name in _WITH_ANY_OPTIMIZER


def trains_once(plan: PlanDraft) -> bool:
    """Return whether a party's one local training is all that it gets, and no number of steps sets its length."""
    return plan.facts.trains_once and get_learner_facts(plan.learner).steps is None


def can_refit(plan: PlanDraft) -> bool:
    """Return whether nothing prevents a second training that includes the held-out rows."""
    explain_no_refit = plan.facts.explain_no_refit
    if explain_no_refit is None or plan.code:
        return False
    return not explain_no_refit(plan.learner, plan.aggregation)


def reports_learner_metrics(plan: PlanDraft) -> bool:
    """Return whether the sites report the learner's metrics. Fleets and vertical protocols have their own."""
    return "evaluation" in get_field_values(plan.protocol)


def can_pool_scores(plan: PlanDraft) -> bool:
    """Return whether the sites evaluate, without noise, a learner that has scores and whose metrics are left open."""
    evaluation = plan.facts.evaluation
    if evaluation is None or not (evaluation.asks_parties or evaluation.n_held_out):
        return False

    # A bundle's model runs in another process, which returns only its metrics.
    if plan.code or not isinstance(plan.learner, SupportsOutputScale):
        return False

    has_noise = uses_dp_sgd(plan.learner) or has_noise_stage(plan)
    return get_learner_facts(plan.learner).metrics is None and not has_noise


# The aggregation of updates


def averages_updates(plan: PlanDraft) -> bool:
    """Return whether a server averages the sites' model updates, as opposed to exact sums or a fleet's reports."""
    weights = get_client_weights(list_requirements(plan.protocol))
    return weights is not None and not (plan.protocol.sums or plan.protocol.terms().has_devices)


def has_unequal_weights(plan: PlanDraft) -> bool:
    """Return whether the algorithm gives the clients unequal weights."""
    weights = get_client_weights(list_requirements(plan.protocol))
    return weights is not None and weights.basis != "uniform"


def can_sum_any_weights(plan: PlanDraft) -> bool:
    """Return whether a secure sum can apply weights, which a codec or fewer than 32 bits rule out."""
    for stage in stages(plan.aggregation):
        if isinstance(stage, Codec) or (schema.display_name(type(stage)) == "secure_sum" and stage.bits < 32):
            return False
    return True


# Differential privacy


def has_budget(plan: PlanDraft) -> bool:
    """Return whether the plan has a ``[privacy]`` table."""
    return plan.privacy is not None


def has_no_budget(plan: PlanDraft) -> bool:
    """Return whether the plan has no ``[privacy]`` table."""
    return plan.privacy is None


def has_noise_stage(plan: PlanDraft) -> bool:
    """Return whether the aggregation has a stage that adds noise."""
    return any(map(is_mechanism, stages(plan.aggregation)))


def has_no_noise_for_clients(plan: PlanDraft) -> bool:
    """Return whether the aggregation has no noise stage, and will get none from a budget that protects whole clients."""
    protects_clients = has_budget(plan) and plan.privacy.unit == "client"
    return not (protects_clients or has_noise_stage(plan))


def averages_dp_sgd(plan: PlanDraft) -> bool:
    """Return whether FedAvg or FedProx trains under a budget that protects each example."""
    return has_budget(plan) and plan.privacy.unit == "example" and plan.protocol_name in ("fedavg", "fedprox")


def protects_devices(plan: PlanDraft) -> bool:
    """Return whether the protocol is a fleet's, with DP."""
    return plan.facts.fleet.uses_dp


def has_few_parties(plan: PlanDraft) -> bool:
    """Return whether nothing suggests that each party is one person or device."""
    terms = plan.protocol.terms()
    if "unit" not in get_field_values(plan.privacy) or plan.privacy.population or terms.has_devices:
        return False
    return _count_stated_parties(plan) < _MANY_PARTIES and not has_noise_stage(plan)


def samples_clients(plan: PlanDraft) -> bool:
    """Return whether a client-level budget covers cohorts that may be a sample of the roster."""
    terms = plan.protocol.terms()
    cohort = plan.facts.cohort
    is_everyone = isinstance(cohort, PartyShare) and cohort.fraction == 1
    is_sampled = terms.sampling in ("uniform", "turns", "poisson") and not is_everyone
    return plan.privacy.unit == "client" and is_sampled and not (terms.has_devices or plan.protocol.driver)


def learns_codebook(plan: PlanDraft) -> bool:
    """Return whether a private plan leaves columns undescribed. One that lists no features must have no codebook at all."""
    noise = plan.facts.noise
    cannot_share_budget = noise is not None and noise.with_setup_share is None
    if explain_no_setup(vars(plan)) or cannot_share_budget:
        return False

    if plan.features:
        return lacks_entries(vars(plan))
    return not plan.codebook


def evaluates_privately(plan: PlanDraft) -> bool:
    """Return whether a noised evaluation is possible, and can be worth its share of the budget."""
    facts = plan.facts
    if facts.can_evaluate_privately is None or facts.evaluation is None or not facts.evaluation.asks_parties:
        return False
    if plan.code or not facts.can_evaluate_privately(plan.learner):
        return False

    test_fraction = plan.preparation.get("test", None if plan.data is None else plan.data.test)
    if test_fraction == 0:
        return False

    # A weight for censoring depends on the other people, so one person's part in the figures has no bound.
    if has_survival_times(plan):
        return False

    # The errors of a regression are bounded by its target's range.
    has_range = plan.codebook or plan.privacy.setup_share
    if get_learner_facts(plan.learner).loss == "mse" and not has_range:
        return False

    if plan.privacy.unit == "example":
        return True

    # Noise that hides a whole client drowns the scores of a few. A plan with a noise stage has fixed its noise, so the
    # evaluation's share of the budget would leave it fewer rounds.
    parties = max(_count_stated_parties(plan), plan.privacy.population or 0)
    return parties >= _MIN_EVALUATING_CLIENTS and not has_noise_stage(plan)


def _count_stated_parties(plan: PlanDraft) -> int:
    """Return the larger of the cohort and the number of parties in ``[data]``; 0 if the plan states neither."""
    population = None if plan.data is None else plan.data.population
    return max(plan.protocol.terms().cohort or 0, population or 0)


# Fleets


def trains_new_model_on_devices(plan: PlanDraft) -> bool:
    """Return whether a fleet trains a model that does not start from a file or an earlier run."""
    is_warm_start = bool(plan.inputs.keys() & {"model", "layers"})
    return plan.protocol_name == "fleet" and plan.get_protocol_setting("train") and not is_warm_start


def hides_few_reports(plan: PlanDraft) -> bool:
    """Return whether a fleet has no noise, or noise that covers at most five reports of each device."""
    reports = plan.get_protocol_setting("rounds") / plan.get_protocol_setting("min_separation")
    return not protects_devices(plan) or reports <= _FEW_REPORTS


def has_very_few_rounds(plan: PlanDraft) -> bool:
    """Return whether a fleet has at most five rounds."""
    return bool(plan.get_protocol_setting("rounds") <= _VERY_FEW_ROUNDS)


def minimizes_cross_entropy(plan: PlanDraft) -> bool:
    """Return whether the learner is sure to have the cross-entropy as its loss."""
    facts = get_learner_facts(plan.learner)
    if facts.expects_classes:
        return True

    # A table's target may turn out to be a number, and the learner then gets the squared error.
    if reads_table(plan) and not classifies(plan):
        return False
    return facts.loss in _CROSS_ENTROPIES


# Horizontal boosting


def boosts_without_noise(plan: PlanDraft) -> bool:
    """Return whether the server chooses the trees' bins from exact counts."""
    return plan.protocol_name == "boosting" and plan.get_protocol_setting("record_level_dp") is None


def leaves_growth_open(plan: PlanDraft) -> bool:
    """Return whether a plan boosts trees without noise, bagging, cyclic training or each site's own histograms."""
    if not boosts_without_noise(plan):
        return False
    return not (plan.get_protocol_setting("apart") or plan.get_protocol_setting("reveal_histograms"))


def can_propose_trees(plan: PlanDraft) -> bool:
    """Return whether a plan's trees can be fitted without exact histograms."""
    can_propose = plan.facts.can_propose_trees
    return can_propose is not None and can_propose(plan.learner)


def proposes_trees(plan: PlanDraft) -> bool:
    """Return whether the sites propose the trees."""
    return plan.protocol_name == "boosting" and bool(plan.get_protocol_setting("propose_trees"))


# Vertical protocols


def has_numeric_guest(plan: PlanDraft) -> bool:
    """Return whether a vertical plan states that its guest's target is a number."""
    sources = {} if plan.data is None else {"roles": plan.data.roles, "options": plan.data.options}
    guest_options = next(iter(list_source_options(sources, "guest").values()), {})
    task = plan.preparation.get("task", guest_options.get("task"))
    return bool(task == "regression")


def splits_aligned_rows(plan: PlanDraft) -> bool:
    """Return whether a vertical protocol fits something on a part of the shared rows."""
    return plan.facts.vertical.test_fraction is not None or plan.protocol_name in _FITS_ON_TRAINING_ROWS


def has_own_split(plan: PlanDraft) -> bool:
    """Return whether a PSI also divides the shared rows."""
    return plan.get_protocol_setting("split") is not None


def has_no_l1(plan: PlanDraft) -> bool:
    """Return whether a regression has no lasso penalty."""
    return not plan.get_protocol_setting("l1")


def suits_oblivious_transfer(plan: PlanDraft) -> bool:
    """Return whether a regression's settings allow it to multiply by oblivious transfer."""
    return bool(plan.get_protocol_setting("suits_oblivious_transfer"))


def has_validation_rows(plan: PlanDraft) -> bool:
    """Return whether a split network stops early."""
    return bool(plan.get_protocol_setting("validation_fraction"))


def has_exact_embeddings(plan: PlanDraft) -> bool:
    """Return whether a split network's embeddings have no noise, which more epochs would average out."""
    return not plan.get_protocol_setting("noise_multiplier")


def splits_mlps(plan: PlanDraft) -> bool:
    """Return whether a split network has only built-in MLPs, and no weight decay. Other models may be pretrained."""
    models = [plan.get_protocol_setting("bottom"), plan.get_protocol_setting("top")]
    are_mlps = all(schema.display_name(type(model)) == "mlp" for model in models)
    return are_mlps and not plan.get_protocol_setting("optimizer").weight_decay
