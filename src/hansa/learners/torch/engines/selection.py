"""Selection of the training engine for each party.

==========  ===========================================================================================================
engine      supports
==========  ===========================================================================================================
sequential  everything
low_rank    chains of dense layers and elementwise activations; a named loss; SGD, momentum, Nesterov, weight decay, the
            proximal term; no linear term, no logit offsets, no gradient clipping
layerwise   traceable models on a CPU whose parameters are in dense, 2-D convolutional, GroupNorm and LayerNorm layers,
            without buffers; dropout; otherwise as ``low_rank``
vectorized  models that ``torch.func.vmap`` takes, without buffers, without randomness, whose examples do not depend on
            each other; a named loss; SGD, the proximal and linear terms, logit offsets
compiled    the same in fixed shapes, so no full batch; needs a C++ compiler
batched     models on a CPU whose forward neither branches on values nor keeps state outside buffers, with recurrent
            layers, attention, embeddings, BatchNorm and dropout; a named loss; SGD, Adam and AdamW, the
            proximal and linear terms
==========  ===========================================================================================================

No engine but ``sequential`` trains a model with hooks, keeps the optimizer's state between rounds, or runs an algorithm's
step rule or loss term. Before its first use for a model, an engine trains a few real examples and must equal the plain
module; see :mod:`hansa.learners.torch.engines.equivalence_check`.

With ``"auto"`` on a CPU:

1. ``low_rank`` if it applies and is faster: if a party's examples are at most
   ``size / sum(inputs + outputs)``, because the factors are then smaller than the weights; or if the model is small and
   the examples are at most 128.
2. ``layerwise`` for a model that is convolutional or too large or unsuitable for rule 4, in a call with at least four
   parties, unless a batch's largest activation has more than 2^23 elements. A network that consists mostly of
   convolutions with GroupNorm gains nothing from that engine's factors or memory order, and goes on to rule 5.
3. ``compiled`` for a convolutional model of at most 300,000 parameters where at least 20,000 fits are expected.
4. ``vectorized`` for a model of at most 30,000 parameters and a call with at least four parties: for fewer,
   stacking costs more than it saves. Rule 5 comes first for recurrent layers, ``nn.MultiheadAttention``, and a batch
   whose largest activation has more than 2^14 elements.
5. ``batched`` in a call with at least four parties. Rules 4 and 5 are skipped if a batch's largest activation has more
   than 2^17 elements, or if :mod:`~hansa.learners.torch.engines.batched.costs` expects the plain module to be faster for
   this model, batch size and number of parties.
6. ``sequential`` for all others.

The rules read only structure and sizes, so the choice never depends on timing or on the number of workers.

On a GPU, where launch overhead dominates, rules 2, 3 and 5 are skipped and rule 4 extends to 2,000,000 parameters.
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from typing import Literal, TypeAlias, get_args

from hansa.core.capabilities import Feature, list_features
from hansa.core.learner import LocalWork
from hansa.errors import ConfigError
from hansa.learners.torch.engines.batched.costs import PassCosts
from hansa.learners.torch.engines.batched.probe import ModelProbe
from hansa.learners.torch.engines.dense_chain import Chain
from hansa.learners.torch.engines.layerwise.graph import Graph
from hansa.learners.training.minibatches import Minibatches
from hansa.learners.training.optimizer_state import get_optimizer_state

EngineName: TypeAlias = Literal["sequential", "low_rank", "vectorized", "compiled", "layerwise", "batched"]
ENGINES: tuple[str, ...] = get_args(EngineName)

SMALL_MODEL_SIZE = 30_000
SMALL_RANK = 128
MIN_VECTORIZED_PARTIES = 4
COMPILED_SIZE = 300_000
COMPILED_FITS = 20_000
GPU_SIZE = 2_000_000
MAX_LAYERWISE_ACTIVATION = 2**23
BATCHED_SIZE = 5_000_000
MAX_VECTORIZED_ACTIVATION = 2**14
MAX_BATCHED_ACTIVATION = 2**17

_REJECTED_FEATURES = {
    "low_rank": {Feature.LOSS_TERM, Feature.GRADIENT_CORRECTION, Feature.INITIAL_PARAMS, Feature.FROZEN_TENSORS},
    "layerwise": {Feature.LOSS_TERM, Feature.GRADIENT_CORRECTION, Feature.INITIAL_PARAMS, Feature.FROZEN_TENSORS},
    "vectorized": {Feature.LOSS_TERM},
    "compiled": {Feature.LOSS_TERM},
    "batched": {Feature.LOSS_TERM},
}

# Plans that combine a named engine with FedSAM, MOON or Per-FedAvg have always run, so their requests give only a warning.
_FALLBACK_FEATURES = {
    "low_rank": {Feature.STEP_RULE, Feature.LOGIT_OFFSETS},
    "layerwise": {Feature.STEP_RULE, Feature.LOGIT_OFFSETS},
    "vectorized": {Feature.STEP_RULE},
    "compiled": {Feature.STEP_RULE, Feature.FULL_BATCH},
    "batched": {Feature.STEP_RULE, Feature.LOGIT_OFFSETS},
}


@dataclass(frozen=True)
class ModelTraits:
    """The properties of a learner and its model that decide the engine.

    Args:
        size: the number of trained parameters.
        widths: the sum of inputs and outputs over the layers of a dense chain.
        has_convolution: whether the model has a convolution.
        gpu: whether it trains on a GPU.
        compiler: whether a C++ compiler is installed.
        no_low_rank: why the low-rank engine cannot train the model; empty if it can.
        no_vmap: why the vectorized engine cannot train the model; empty if it can.
        no_layerwise: why the layerwise engine cannot train the model; empty if it can.
        activation: the elements per example of the largest activation, if the layerwise engine applies.
        no_batched: why the batched engine cannot train the model; empty if it can.
        pass_costs: the estimated costs of running several parties under ``vmap``; None if the model has not been probed.
        has_normalized_convolutions: whether the model has GroupNorm, and most of its parameters are in convolutions.
        has_sequence_layers: whether it has recurrent layers or ``nn.MultiheadAttention``.
    """

    size: int
    widths: int
    has_convolution: bool
    gpu: bool
    compiler: bool
    no_low_rank: str
    no_vmap: str
    no_layerwise: str = "its layers are unknown"
    activation: int = 0
    no_batched: str = "it has not been probed"
    pass_costs: PassCosts | None = None
    has_normalized_convolutions: bool = False
    has_sequence_layers: bool = False

    def exclude(self, engine: EngineName, reason: str) -> ModelTraits:
        """Return these traits with ``engine`` ruled out."""
        if engine == "low_rank":
            return replace(self, no_low_rank=reason)
        if engine == "layerwise":
            return replace(self, no_layerwise=reason)
        if engine == "batched":
            return replace(self, no_batched=reason)
        return replace(self, no_vmap=reason)


def unsupported_reason(engine: EngineName, traits: ModelTraits, work: LocalWork) -> str:
    """Return why ``engine`` does not support ``work``; empty if it does."""
    if engine != "sequential" and get_optimizer_state(work) is not None:
        return "the learner keeps its optimizer's state"

    if engine in ("low_rank", "layerwise"):
        model_reason = traits.no_low_rank if engine == "low_rank" else traits.no_layerwise
        if model_reason:
            return model_reason
        if work.trainable is not None:
            return "the algorithm freezes some tensors"
        if work.gradient_correction is not None:
            return "the algorithm adds a linear term"

    if engine in ("vectorized", "compiled") and traits.no_vmap:
        return traits.no_vmap
    if engine == "batched" and traits.no_batched:
        return traits.no_batched
    if engine == "compiled" and not traits.compiler:
        return "no C++ compiler is installed; install g++ or clang++"

    if engine != "sequential" and work.loss_term is not None:
        return "the algorithm adds a loss term"
    if needs_fallback(engine, work):
        return "it does not support the algorithm's steps"
    return ""


def get_rejected_features(engine: str) -> frozenset[Feature]:
    """Return the requests that a learner cannot offer with this value of ``Torch.engine``."""
    return frozenset(_REJECTED_FEATURES.get(engine, ()))


def get_fallback_features(engine: str) -> frozenset[Feature]:
    """Return the requests that ``sequential`` carries out in place of this value of ``Torch.engine``."""
    return frozenset(_FALLBACK_FEATURES.get(engine, ()))


def needs_fallback(engine: str, work: LocalWork) -> bool:
    """Return whether ``sequential`` must carry out ``work`` in place of this value of ``Torch.engine``."""
    has_plain_steps = work.step_rule is None and work.logit_offsets is None and not work.full_batch
    if has_plain_steps:  # listing the features would scan each party's gradient correction
        return False
    return not get_fallback_features(engine).isdisjoint(list_features(work))


def select_engine(
    traits: ModelTraits, work: LocalWork, schedule: Minibatches, expected_fits: int, parties: int
) -> EngineName:
    """Return the engine that ``"auto"`` selects by this module's rules.

    Args:
        traits: the properties of the learner and its model.
        work: the algorithm's settings.
        schedule: the party's minibatches.
        expected_fits: the number of fits in the whole run.
        parties: the number of parties in the call.
    """
    if not unsupported_reason("low_rank", traits, work):
        rank = schedule.steps * schedule.batch  # each example that a party processes adds one outer product
        has_smaller_factors = rank * traits.widths <= traits.size
        is_small = traits.size <= SMALL_MODEL_SIZE and rank <= SMALL_RANK
        if has_smaller_factors or is_small:
            return "low_rank"

    max_vectorized_size = GPU_SIZE if traits.gpu else SMALL_MODEL_SIZE
    is_vectorizable = traits.size <= max_vectorized_size and not unsupported_reason("vectorized", traits, work)
    worth_merging = parties >= MIN_VECTORIZED_PARTIES and schedule.batch * traits.activation <= MAX_LAYERWISE_ACTIVATION
    prefers_layerwise = traits.has_convolution or not is_vectorizable
    suits_layerwise = worth_merging and prefers_layerwise and not traits.has_normalized_convolutions
    if suits_layerwise and not unsupported_reason("layerwise", traits, work):
        return "layerwise"

    worth_compiling = (
        traits.has_convolution and traits.size <= COMPILED_SIZE and expected_fits >= COMPILED_FITS and not traits.gpu
    )
    if worth_compiling and not unsupported_reason("compiled", traits, work):
        return "compiled"
    if parties < MIN_VECTORIZED_PARTIES:
        return "sequential"

    costs = traits.pass_costs
    if costs is None:
        return "vectorized" if is_vectorizable else "sequential"

    # Both remaining engines run the module under vmap, so neither gains where the estimate finds that slower.
    activation = schedule.batch * costs.activation
    if activation > MAX_BATCHED_ACTIVATION or not costs.is_faster(parties, schedule.batch):
        return "sequential"

    has_slow_vmap_rules = traits.has_sequence_layers or traits.has_normalized_convolutions
    suits_vectorized = is_vectorizable and activation <= MAX_VECTORIZED_ACTIVATION and not has_slow_vmap_rules
    if not suits_vectorized and not unsupported_reason("batched", traits, work):
        return "batched"
    return "vectorized" if is_vectorizable else "sequential"


def require_engine(engine: EngineName, traits: ModelTraits, work: LocalWork) -> EngineName:
    """Validate and return the explicitly requested engine.

    Raises:
        ConfigError: it does not support this model or work.
    """
    reason = unsupported_reason(engine, traits, work)
    if reason:
        raise ConfigError(f"Torch.engine {engine!r} cannot train this model: {reason}; use engine='auto'")
    return engine


@dataclass(frozen=True)
class ModelAnalysis:
    """The analysis of a learner's model.

    Args:
        traits: the properties that decide the engine.
        chain: the layers for the low-rank engine; None if the model is not a dense chain.
        graph: the instructions for the layerwise engine; None if it does not apply.
        mismatch: a structural reason why the fast engines would disagree with the module; empty if none.
        probe: what the batched engine knows of the model; None if it does not apply, or has not been considered.
        trial_results: the cached trial results, by engine.
    """

    traits: ModelTraits
    chain: Chain | None
    graph: Graph | None = None
    mismatch: str = ""
    probe: ModelProbe | None = None
    trial_results: dict[str, str] = field(default_factory=dict, compare=False)
