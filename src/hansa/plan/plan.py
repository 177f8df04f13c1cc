"""The :class:`Plan` class, with the functions that load a plan and convert it to plain data.

A plan validates its parts and adapts them to its privacy budget when it is constructed. The other modules of this
package work on those parts, and do not know the class.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from pathlib import Path
from typing import Any, Final, final

from hansa.config import schema
from hansa.config.bundles.format import Bundle
from hansa.config.checkpoints import pin
from hansa.config.maturity import describe_unpublished, list_constructions, select_published
from hansa.config.settings import coerce_fields
from hansa.config.toml import PLAN_FORMAT, read_toml_text, tables_of, to_toml
from hansa.core.capabilities import check_components, get_client_weights, get_learner_facts, list_requirements
from hansa.core.held_out import HeldOut
from hansa.core.initial_model import files_of
from hansa.core.introspection import implements
from hansa.core.learner import Learner, uses_dp_sgd
from hansa.core.learner.optional import SupportsTargetScaling
from hansa.core.model.roles import TensorSpec, list_tensors
from hansa.core.params import Params
from hansa.core.pipeline import Pipeline, stages
from hansa.core.pipeline_typing import compose
from hansa.core.privacy.construction import Construction
from hansa.core.privacy.events import Mechanism
from hansa.core.protocol import Aggregation, Protocol, get_protocol_facts
from hansa.core.stated_settings import RecordsSettings, get_stated_names
from hansa.core.study import STUDY_KEYS, Study, parse_study
from hansa.core.study.labels import separate_labels
from hansa.core.table.codebook_keys import to_file_keys, to_recipe_keys
from hansa.core.table.column_survey import PrivateSetup
from hansa.core.update import Update
from hansa.errors import ConfigError, PlanError
from hansa.plan import checks
from hansa.plan.bundled_code import bind_learner, get_written_learner, names_user_code, resolve_code
from hansa.plan.checkpoints import bind_digests, check_checkpoints
from hansa.plan.data_spec import DataSpec
from hansa.plan.defaults.aggregation import choose_default_aggregation
from hansa.plan.defaults.draft import PlanDraft
from hansa.plan.defaults.filling import fill_defaults, fill_parts, is_new_part
from hansa.plan.defaults.implied_parts import NoLearner, add_implied_clip, make_plain_mean
from hansa.plan.defaults.table import PARTS
from hansa.plan.embeddings import adapt_data_to_embeddings, attach_checkpoints, check_embeddings
from hansa.plan.parsing import parse_file
from hansa.plan.party_counts import allow_two_parties, list_shares, needs_full_quorum, resolve_shares
from hansa.plan.preparation import adapt_to_outcome, check_preparation, is_vertical
from hansa.plan.pretrained import expand_pretrained
from hansa.plan.private_setup import respell_entries
from hansa.plan.resolved import digest_tables, mark_resolved
from hansa.plan.scaling import adapt_to_scaling
from hansa.plan.study_outline import outline_study
from hansa.plan.targets import adapt_to_targets, check_targets

_MAX_PURPOSE_CHARS: Final = 500  # a longer one would push the risks off an owner's screen
_BUNDLE_LIMITS: Final = " (a model from a code bundle supports only plain local training)"


class Budget(ABC):
    """A budget for a whole run. The ``[privacy]`` table is a :class:`hansa.privacy.PrivacyBudget`."""

    @abstractmethod
    def kept_by(self, plan: Plan) -> Mapping[str, Any]:
        """Return the plan fields that must change to meet the budget, with their new values.

        *Guarantees*: idempotence. A plan that already has these values is unchanged.

        Raises:
            ConfigError: the plan cannot meet the budget.
        """

    @property
    def awaits_roster(self) -> bool:
        """Whether the budget takes its population from the run's roster, and has not got it yet."""
        return False

    def with_population(self, parties: int) -> Budget:
        """Return the budget for a roster of this many parties. Requires :attr:`awaits_roster`."""
        return self

    def find_setup(self, plan: Plan) -> PrivateSetup | None:
        """Return the part of the budget with which ``plan`` learns its codebook; None if it learns none."""
        return None


@final
@dataclass(frozen=True)
class Plan(RecordsSettings):
    """The configuration of a run, which all its parties agree on.

    Args:
        protocol: the federated protocol.
        learner: the learner that trains at each party; omit it if the protocol uses none.
        aggregation: the pipeline that combines the updates. By default it is a secure sum that gives the result of ``mean()``.
            A protocol that needs single updates, such as FedBuff, gets ``mean()`` itself, and so does a run of one party.
        inputs: earlier runs whose final states the parties start from, such as ``{"model": "run:first"}``, or the
            digest of a model file, ``"sha256:..."``. A local TOML plan may write the latter as ``"file:PATH"``.
        codebook: the agreed categories, fill values and scales of the parties' table columns; see
            :class:`hansa.data.CodebookEntry`.
        seed: the seed of all public randomness. If it is stated, a simulation also derives its DP noise from it.
        name: a human-readable name.
        purpose: why the run is wanted, in at most 500 characters. Each owner reads it, and each node's audit log keeps it.
        data: the dataset for a simulation, if the plan specifies one.
        privacy: the run's differential privacy budget. The protocol and the aggregation are adapted to meet it.
        files: the local paths of the model files, by input name. They are not part of the agreed configuration.
        published_constructions_only: change default settings to select published constructions, and reject the plan
            if it can still use one of Hansa's own.
        code: a folder with the learner's or the driver's source files, which are sent with the plan as a bundle. It is read at once,
            and replaced by the bundle's digest, ``"sha256:..."``.
        bundle: the files behind ``code``; None in a plan that was received from someone else.
        cohort: the SQL conditions that a row must meet, by name, such as ``{"adults": "age >= 18"}``.
        variables: derived columns by name, each a SQL expression or a recoding; see :class:`~hansa.core.study.Study`.
        labels: how an analysis's report names columns and variables, such as
            ``{"sex": "Sex", "sbp": {"label": "Blood pressure", "unit": "mmHg"}}``. An entry may also label ``levels``.
        target: the column or variable to predict, in place of the one that each party's source names.
        targets: in place of ``target``, several columns or variables that each say whether a row has one finding. The
            model then has a logistic output for each (multi-label classification). A cell holds 1 or 0, yes or no, or
            true or false. An empty one is unknown, and leaves its row out of that finding's loss and AUC.
        features: the columns and variables from which a model predicts; empty for all that the target does not depend on.
        optional_columns: the columns that some sites may lack. Such a site reads them as missing in every row.
        embeddings: the frozen backbone that turns each column of image paths or texts into features, such as
            ``{"path": "hf:facebook/dinov2-small"}``. Such a plan reads a folder of classes as the table source ``images:``.
        embed_whole: whether those backbones read the whole image, and the mean over a long text's windows. Otherwise most
            crop an image to its centre, and all cut a long text. None means true.
        preparation: how each site turns its table's rows into examples, in a simulation and at a node alike. It takes
            the modelling options of a table source, such as ``{"drop": ["notes"], "missing": "drop"}``.
        checkpoints: the digest of each pretrained model that the run needs, by its name on the Hugging Face Hub or its
            folder. An empty digest is filled in when the plan is simulated or submitted.
        defaults: accepted, and without effect.
        require_same_classes: whether sites that seem to code the outcome differently stop the run, or only cause a warning.
            It is true by default in a horizontal training. No node acts on it, so the digest omits it, and a file has it in its ``[deployment]`` table.
        is_resolved: whether the plan has got the defaults that depend on its parts, and so gets no others. The plan sets this.
        has_default_aggregation: whether the plan names no aggregation, so that a variant of it gets its own. The plan sets this.
        noise_key: the secret from which one simulated run derives its noise; empty to use ``seed``. The simulator sets it.
        written_parts: the protocol, learner, aggregation and budget before they got those defaults. The plan sets this,
            unless it was read from a resolved text.
        adapted_parts: each part that a plan may adapt, such as an aggregation that gains noise, as it was passed
            and as it is now. The plan fills this in itself; see :meth:`get_original`.
        learned_codebook: the entries that the run's private setup has learned; None before then. The runtime sets them.
            They are added to ``codebook``, but not to the plan's text or digest.

    Attributes:
        study: ``cohort``, ``variables``, ``target``, ``targets``, ``features``, ``optional_columns``, ``embeddings`` and
            ``embed_whole``, parsed.

    Raises:
        PlanError: the parts are incompatible; the error lists every reason.
    """

    protocol: Protocol
    learner: Learner = field(default_factory=NoLearner)
    aggregation: Aggregation[Update, Any] = field(default_factory=make_plain_mean)
    seed: int = 0
    name: str = ""
    data: DataSpec | None = None
    inputs: Mapping[str, str] = field(default_factory=dict)
    codebook: Mapping[str, Mapping[str, Any]] = field(default_factory=dict)
    privacy: Budget | None = None
    files: Mapping[str, Path] = field(default_factory=dict, compare=False)
    published_constructions_only: bool = field(default=False, kw_only=True)
    code: str | Path = field(default="", kw_only=True)
    bundle: Bundle | None = field(default=None, kw_only=True, compare=False, repr=False)
    cohort: Mapping[str, str] = field(default_factory=dict, kw_only=True)
    variables: Mapping[str, str | Mapping[str, Any]] = field(default_factory=dict, kw_only=True)
    labels: Mapping[str, str | Mapping[str, Any]] = field(default_factory=dict, kw_only=True)
    target: str = field(default="", kw_only=True)
    targets: Sequence[str] = field(default=(), kw_only=True)
    features: Sequence[str] = field(default=(), kw_only=True)
    optional_columns: Sequence[str] = field(default=(), kw_only=True)
    embeddings: Mapping[str, str] = field(default_factory=dict, kw_only=True)
    embed_whole: bool | None = field(default=None, kw_only=True, compare=False)  # `study` compares its meaning
    preparation: Mapping[str, Any] = field(default_factory=dict, kw_only=True)
    checkpoints: Mapping[str, str] = field(default_factory=dict, kw_only=True)
    defaults: str = field(default="", kw_only=True, compare=False, repr=False)
    purpose: str = field(default="", kw_only=True)
    require_same_classes: bool = field(default=False, kw_only=True, compare=False, repr=False)
    is_resolved: bool = field(default=False, kw_only=True, compare=False, repr=False)
    has_default_aggregation: bool | None = field(default=None, kw_only=True, compare=False, repr=False)
    noise_key: bytes = field(default=b"", kw_only=True, compare=False, repr=False)
    written_parts: Mapping[str, Any] = field(default_factory=dict, kw_only=True, compare=False, repr=False)
    adapted_parts: Mapping[str, tuple[Any, Any]] = field(default_factory=dict, kw_only=True, compare=False, repr=False)
    learned_codebook: Mapping[str, Any] | None = field(default=None, kw_only=True, compare=False, repr=False)
    study: Study = field(default=Study(), init=False, repr=False)

    def __post_init__(self) -> None:
        coerce_fields(self, "name", "seed", "data", "published_constructions_only", "defaults", "purpose")
        if isinstance(self.codebook, Mapping):
            self._set(codebook=to_recipe_keys(self.codebook))

        self._set(**expand_pretrained(vars(self)))
        self._set(**adapt_data_to_embeddings(vars(self)))
        if not self._check_types():
            self._fill_defaults()
        originals = {name: self.get_original(name) for name in PARTS}

        # Each of these checks relies on the ones before it.
        errors = self._check_types()
        if not errors:
            errors = self._check_parts()
        if not errors:
            errors = self._attach_code()
        if not errors:
            errors = self._attach_study()
        errors += checks.check_inputs(self.inputs)
        if len(self.purpose) > _MAX_PURPOSE_CHARS:
            errors.append(f"purpose has {len(self.purpose):,} characters; shorten it to {_MAX_PURPOSE_CHARS}")
        if errors:
            raise PlanError(errors)

        if self.checkpoints and not self.bundles_learner:  # a bundle's code finds them by name, in its sandbox
            originals["learner"] = bind_digests(originals["learner"], self.checkpoints)
            self._set(learner=bind_digests(self.learner, self.checkpoints))

        if self.learned_codebook is not None:
            self._add_learned_entries(self.learned_codebook)

        # Noise and thresholds depend on the cohort, so a plan with shares is adapted by `for_parties`.
        errors = self._check_shares() if self.shares else self._adapt_and_check_parts()
        if errors:
            raise PlanError(errors)

        self._set(**adapt_to_scaling(self))
        self._set(adapted_parts={name: (original, getattr(self, name)) for name, original in originals.items()})

    def _fill_defaults(self) -> None:
        """Give a written plan its defaults.

        In a resolved plan, the parts that ``dataclasses.replace`` has put in get theirs if one of them is new. The other
        parts stay as they are, since the caller has not asked to change them.
        """
        self._choose_aggregation()

        originals = {name: self.get_original(name) for name in PARTS}
        draft = PlanDraft.from_fields(vars(self) | originals)
        if not self.is_resolved:
            filled = fill_defaults(draft, get_stated_names(self) or ())
            self._set(**vars(filled), is_resolved=True, written_parts=originals, adapted_parts={})
            return

        former_parts = self.adapted_parts
        former_originals = {name: original for name, (original, _adapted) in former_parts.items()}
        replaced = [name for name in PARTS if originals[name] is not former_originals.get(name, originals[name])]
        if self.written_parts:  # a plan that was read from a resolved text has none
            self._set(written_parts={**self.written_parts, **{name: originals[name] for name in replaced}})

        # A new part may change the conditions of the defaults, so those replaced in the same call get theirs too.
        if any(is_new_part(originals[name], former_parts[name]) for name in replaced):
            filled = fill_parts(draft, replaced)
            self._set(**{name: getattr(filled, name) for name in replaced})

    def _choose_aggregation(self) -> None:
        """Give the plan the default aggregation for its other parts, unless it names one."""
        given = self.get_original("aggregation")
        if self.has_default_aggregation is None:
            is_default = "aggregation" not in (get_stated_names(self) or ())
        else:
            # `dataclasses.replace` copies the former aggregation, which remains a default unless its caller has passed another.
            former, _adapted = self.adapted_parts.get("aggregation", (None, None))
            is_former = given is former or given is self.written_parts.get("aggregation")
            is_default = self.has_default_aggregation and is_former

        self._set(has_default_aggregation=is_default)
        if not is_default:
            return

        originals = {name: self.get_original(name) for name in PARTS}
        draft = PlanDraft.from_fields(vars(self) | originals)
        chosen = choose_default_aggregation(draft)
        if given not in (chosen, allow_two_parties(chosen)):
            self._set(aggregation=chosen)

    def get_original(self, part: str) -> Any:
        """Return a part, such as ``"aggregation"``, as it was passed to the plan.

        A plan adapts its parts to each other, and keeps noise that is already there. A variant with another budget or
        protocol must therefore start from the original parts, or it would run with the noise that was calibrated for this one.
        """
        current = getattr(self, part)
        original, adapted = self.adapted_parts.get(part, (current, current))
        return original if adapted is current else current  # `dataclasses.replace` may have put in another part

    def _add_learned_entries(self, learned: Mapping[str, Any]) -> None:
        """Complete the codebook. A variant of the plan that has no private setup forgets what was learned."""
        if self.private_setup is None:
            self._set(codebook=self.stated_codebook, learned_codebook=None)
        else:
            self._set(codebook={**self.stated_codebook, **learned})

    @property
    def stated_codebook(self) -> Mapping[str, Mapping[str, Any]]:
        """The codebook without the entries that a private setup has learned."""
        learned = self.learned_codebook or {}
        return {column: entry for column, entry in self.codebook.items() if column not in learned}

    @property
    def private_setup(self) -> PrivateSetup | None:
        """The part of the privacy budget that learns what the codebook lacks; None if the plan has none."""
        return None if self.privacy is None else self.privacy.find_setup(self)

    @property
    def awaits_codebook(self) -> bool:
        """Whether the plan has a private setup, and not yet its result."""
        return self.learned_codebook is None and self.private_setup is not None

    def _check_shares(self) -> list[str]:
        if self.protocol.terms().has_devices:
            return [f"{self.shares[0]} must be a number, because nobody knows how many devices a fleet has"]
        return []

    def _adapt_and_check_parts(self) -> list[str]:
        """Adapt the parts and check the result. Return the plan's own errors, and raise the parts' as ``PlanError``."""
        try:
            self._adapt_parts()
            return self._check_adapted_parts()
        except ConfigError as error:
            # The stand-in for a bundle's model, which holds only its table, supports less than the model itself would.
            is_bundled_model = self.code and get_learner_facts(self.learner).bundled_table is not None
            if isinstance(error, PlanError) and not is_bundled_model:
                raise

            note = _BUNDLE_LIMITS if is_bundled_model else ""
            mistakes = error.mistakes if isinstance(error, PlanError) else [str(error)]
            raise PlanError([f"{mistake}{note}" for mistake in mistakes]) from error

    def _set(self, **fields: Any) -> None:
        """Replace fields of the frozen plan while it is being constructed."""
        for name, value in fields.items():
            object.__setattr__(self, name, value)

    def _check_types(self) -> list[str]:
        """Return an error for each part that is not an instance of its interface."""
        errors = checks.check_type("protocol", self.protocol, Protocol, "FedAvg(...)")
        errors += checks.check_type("learner", self.learner, Learner, "Softmax(...)")
        if self.privacy is not None:
            errors += checks.check_type("privacy", self.privacy, Budget, "PrivacyBudget(epsilon=3)")
        errors += check_checkpoints(self.checkpoints)
        return errors + checks.check_aggregation_type(self.aggregation)

    def _check_parts(self) -> list[str]:
        """Return the errors in the learner and the aggregation that show before the parts are adapted."""
        errors = checks.check_learner(self.protocol, self.learner)
        errors += check_preparation(self.protocol, self.preparation)
        if self.sends_histograms and (self.privacy is not None or self.dp_unit):
            errors.append("pooled_roc_auc sends exact counts, which differential privacy does not cover; use roc_auc")
        if self.held_out is not None and (self.privacy is not None or self.dp_unit):
            errors.append(
                f"{self.held_out.setting} reports exact metrics of rows that other runs train on, which differential"
                " privacy does not cover; remove it"
            )
        if self.sends_calibration and (self.privacy is not None or self.dp_unit):
            errors.append("calibration_error sends exact counts, which differential privacy does not cover; use brier")
        errors += checks.check_unclipped_sum(self.aggregation)
        return errors + checks.check_aggregation(self.protocol, self.aggregation)

    def _attach_code(self) -> list[str]:
        """Resolve ``code`` to its digest, and bind the learner to the bundle. Return the errors."""
        try:
            code = resolve_code(self.code, self.bundle, self.checkpoints)
            if code is not None and self.protocol.driver and not self._names_learner_code():
                self._set(code=code.digest, bundle=code.bundle)
                return []

            if code is not None and ("learner" not in self.protocol.uses or "layers" in self.inputs):
                return ["code needs a protocol that trains a [learner], and no [inputs] layers"]
            if code is not None and self.protocol.terms().has_devices:
                remedy = "remove code, and keep the model's module beside the plan"
                return [
                    f"a fleet needs no code bundle, because hansa submit exports the model on your machine; {remedy}"
                ]
            learner = bind_learner(self.learner, code)
        except ConfigError as error:
            return [str(error)]

        if code is None:
            self._set(bundle=None, learner=learner)
        else:
            self._set(code=code.digest, bundle=code.bundle, learner=learner)
        return []

    def _attach_study(self) -> list[str]:
        """Parse the cohort and the variables, and give their settings the form that TOML reads back. Return the errors."""
        errors: list[str] = []

        def note(place: str, message: str) -> None:
            errors.append(f"[{place}] {message}")

        self._set(**separate_labels(vars(self), note))
        study = parse_study({key: getattr(self, key) for key in STUDY_KEYS}, note)
        if errors:
            return errors

        if study and is_vertical(self.protocol):
            study = replace(study, is_vertical=True)

        settings = study.to_dict()
        self._set(study=study, targets=study.targets, features=study.features, optional_columns=study.optional_columns)
        self._set(cohort=settings.get("cohort", {}), variables=settings.get("variables", {}))
        self._set(**attach_checkpoints(study, self.checkpoints))
        return checks.check_study(self.protocol, study) or check_embeddings(self) or check_targets(self)

    def _names_learner_code(self) -> bool:
        """Return whether the plan has a learner whose settings name the user's own code."""
        if "learner" not in self.protocol.uses:
            return False
        return names_user_code(schema.write(get_written_learner(self.learner)))

    def _adapt_parts(self) -> None:
        """Change the protocol and the aggregation as the privacy budget, the constructions and the weights require."""
        self._set(**self.protocol.fill_defaults(self.aggregation, self.privacy), learner=adapt_to_outcome(self))
        self._set(learner=adapt_to_targets(self))

        # A pretrained network's features have about the scale of standardized ones.
        base = get_learner_facts(self.learner).frozen_base
        trained = self.learner if base is None else base.head
        is_standardized = implements(trained, SupportsTargetScaling)

        # A budget for whole clients adds its own clipping, whose norm scales the noise.
        has_client_budget = getattr(self.privacy, "unit", "") == "client"
        parts = add_implied_clip(self.protocol, stages(self.aggregation), is_standardized and not has_client_budget)
        if len(parts) > len(stages(self.aggregation)):
            self._set(aggregation=_compose(parts))

        terms = self.protocol.terms()
        if (len(terms.named) if terms.named else terms.cohort) == 2:
            self._set(aggregation=allow_two_parties(self.aggregation))

        self._set(protocol=self.protocol.adapt_to(self.learner, self.aggregation))

        if self.published_constructions_only:  # before the budget, which depends on the accounting
            self._select_published()

        if self.privacy is not None:
            self._set(**self.privacy.kept_by(self))

        if self.published_constructions_only:  # the budget may have added stages
            self._select_published()

        weights = get_client_weights(list_requirements(self.protocol))
        self._set(aggregation=self.aggregation.adapt_to_weights(weights))

        may_ask_queries = self.protocol.question is not None or self.protocol.driver
        if may_ask_queries:
            self._set(protocol=self.protocol.with_study(outline_study(self.study, self.codebook)))

    def _select_published(self) -> None:
        """Prefer published constructions, and raise ``ConfigError`` if the plan can still use another."""
        parts = [select_published(part) for part in stages(self.aggregation)]
        self._set(protocol=select_published(self.protocol))
        self._set(aggregation=_compose(parts))

        population = None if self.data is None else self.data.population
        parties = max(population or 0, self.protocol.terms().cohort or 0)
        unpublished = describe_unpublished(self.constructions, parties)
        if unpublished:
            raise ConfigError(f"published_constructions_only does not allow {unpublished}")

    def _check_adapted_parts(self) -> list[str]:
        """Let the final parts check each other, and give the pipeline the protocol's terms.

        The parts raise ``ConfigError``; the plan's own errors are returned.
        """
        _compose(stages(self.aggregation))  # this checks the order of the stages
        check_components(self.protocol, self.learner, stages=stages(self.aggregation))

        errors = []
        roles = self.protocol.roles(self.learner, self.aggregation).values()
        starts_from_model = any(role.starts and role.result is Params for role in roles)
        scores_model = get_protocol_facts(self.protocol).scored_model is not None
        if files_of(self.inputs) and not (starts_from_model or scores_model):
            errors.append("[inputs] names a model file, but no party in this protocol starts from a model")

        if get_learner_facts(self.learner).skips_own_masking and not self.aggregation.is_secure:
            errors.append(
                "skip_secagg_mod would reveal the updates that the app's mod hides; aggregate with secure_sum, or remove"
                " both the setting and the mod"
            )

        self.protocol.check_inputs(self.inputs)
        terms = self.protocol.terms()
        self.aggregation.check(terms)
        if isinstance(self.aggregation, Pipeline):
            self._set(aggregation=replace(self.aggregation, terms=terms))
        return errors

    @property
    def bundles_learner(self) -> bool:
        """Whether the data owners run the plan's code bundle. They do not if it holds only a driver."""
        return bool(self.code) and (not self.protocol.driver or self._names_learner_code())

    @property
    def constructions(self) -> tuple[Construction, ...]:
        """The cryptographic and DP constructions that the plan can use, each with its maturity."""
        return list_constructions(self.protocol, self.learner, self.aggregation, self.inputs)

    @staticmethod
    def load(path: str | Path, tables: Mapping[str, Any] | None = None) -> Plan:
        """Read a TOML plan. The file may also contain the tables in :data:`~hansa.plan.BESIDE`.

        Raises:
            PlanError: the plan is invalid; the error lists every fault with its line.
        """
        plan, _ = load(path, tables or {})
        return plan

    def to_toml(self) -> str:
        """Return the plan as TOML text; loading it gives an equal plan, with the same digest."""
        return to_toml({"format": PLAN_FORMAT, **plain(self), **_list_deployment_tables(self)})

    @cached_property
    def digest(self) -> str:
        """SHA-256 of the plan with every setting, in hex: equal plans have equal digests."""
        tables = plain(self, defaults=True)
        if self.study:  # the order of its definitions matters, but the canonical JSON sorts the keys of a table
            tables["study"] = self.study.digest
        return digest_tables(tables)

    @property
    def hides_rows(self) -> bool:
        """Whether the plan gives row-level DP, which requires that no row affects the features of another."""
        if self._pending_dp_unit == "example":
            return True

        has_record_level_dp = bool(self.protocol.promise)  # the protocol's own DP guarantee, in prose
        return has_record_level_dp or ("learner" in self.protocol.uses and uses_dp_sgd(self.learner))

    @property
    def dp_unit(self) -> str:
        """The smallest unit that the plan's noise protects: ``"example"``, ``"client"``, or empty without DP."""
        if self.hides_rows:
            return "example"
        parts = stages(self.aggregation) if "aggregation" in self.protocol.uses else []
        return "client" if any(isinstance(stage, Mechanism) for stage in parts) else self._pending_dp_unit

    @property
    def _pending_dp_unit(self) -> str:
        """The unit of a budget whose noise awaits :meth:`for_parties`. The data is split for that unit before then."""
        unit: str = getattr(self.privacy, "unit", "")
        return unit if unit and self.shares else ""

    @property
    def sends_histograms(self) -> bool:
        """Whether the parties report their test scores as histograms, for the metric ``pooled_roc_auc``."""
        metrics = get_learner_facts(self.learner).metrics or ()
        return any(str(getattr(metric, "name", metric)).endswith("pooled_roc_auc") for metric in metrics)

    @property
    def sends_calibration(self) -> bool:
        """Whether the parties report their test rows and events by predicted risk, for the metric ``calibration_error``."""
        return "calibration_error" in (get_learner_facts(self.learner).metrics or ())

    @property
    def held_out(self) -> HeldOut | None:
        """The fold or the party that replaces the parties' own test rows; None unless the plan's evaluation names one."""
        evaluation = get_protocol_facts(self.protocol).evaluation
        return None if evaluation is None else evaluation.held_out

    @property
    def shows_site_metrics(self) -> bool:
        """Whether single sites' metrics are the plan's purpose. Its approval screen says so, and so approving is consent."""
        holds_out_site = self.held_out is not None and bool(self.held_out.site)
        evaluation = get_protocol_facts(self.protocol).evaluation
        has_baselines = evaluation is not None and evaluation.compares_local_models
        return self.protocol.compares_sites or holds_out_site or has_baselines

    def list_tensors(self, params: Params) -> list[TensorSpec]:
        """Return each tensor of a model of this plan, such as ``run.params``, with its shape, dtype and role.

        The protocol's personal layers count as local.
        """
        personal = self.protocol.list_personal_layers(self.learner, params.layout)
        specs = list_tensors(self.learner, params)
        return [replace(spec, role="local") if spec.name in personal else spec for spec in specs]

    @property
    def shares(self) -> tuple[str, ...]:
        """The names of the protocol's settings that are a :class:`~hansa.PartyShare`, such as ``cohort="all"``."""
        return tuple(list_shares(self.protocol))

    def for_parties(self, parties: int | None = None) -> Plan:
        """Return the plan of a run with this many parties, in which each share is a number. Its parties agree on that plan.

        If only two of them contribute, its secure sum has ``two_parties``. If its cohort is all of them, its default quorum is 1.
        A budget with ``population="all"`` counts them.

        Args:
            parties: the number of parties; None for the number that the plan's ``data`` states.

        Raises:
            ConfigError: the plan has shares, and that number is unknown or makes it invalid.
        """
        if not self.shares:
            return self if parties is None else count_population(self._fit_to_contributors(parties), parties)

        if parties is None and self.data is not None:
            parties = self.data.population
        if parties is None:
            raise ConfigError(
                f"{self.shares[0]} is a share of the parties, whose number is not known; add a [data] table, such as"
                ' source = "site:" with parties = 10, or call plan.for_parties(10)'
            )
        return count_population(replace(self, protocol=resolve_shares(self.protocol, parties)), parties)

    def _fit_to_contributors(self, parties: int) -> Plan:
        """Return the plan whose aggregation and default quorum suit this many parties."""
        terms = self.protocol.terms()
        contributors = parties - (terms.held_out or 0)

        # A plan that was read from a resolved text does not record which settings were defaults, and keeps its quorum.
        plan = self
        protocol: Any = self.get_original("protocol")
        if self.written_parts and needs_full_quorum(protocol, parties):
            plan = replace(self, protocol=replace(protocol, quorum=1.0))

        original = plan.get_original("aggregation")
        has_default_secure_sum = plan.has_default_aggregation and original.is_secure
        if contributors == 1 and has_default_secure_sum:
            return replace(plan, aggregation=make_plain_mean())
        if contributors != 2 or allow_two_parties(plan.aggregation) is plan.aggregation:
            return plan

        pair = replace(plan, aggregation=allow_two_parties(original if has_default_secure_sum else plan.aggregation))
        pair._set(has_default_aggregation=has_default_secure_sum)
        return pair

    def with_seed(self, seed: int) -> Plan:
        """Return the same plan with another seed."""
        return replace(self, seed=seed)


def pin_checkpoints(plan: Plan, folder: Path | None = None, stored_text: str | None = None) -> Plan:
    """Return the plan with a digest for each of its checkpoints, which are downloaded if they have none.

    Args:
        plan: the plan.
        folder: the base of relative paths; by default that of the plan's data.
        stored_text: the plan of a run that is being resumed, whose digests still apply.

    Raises:
        ConfigError: a checkpoint cannot be read.
    """
    if all(plan.checkpoints.values()):
        return plan

    if folder is None and plan.data is not None:
        folder = plan.data.folder
    stored = tables_of(stored_text or "").get("checkpoints", {})
    pinned = {name: digest or stored.get(name) or pin(name, folder=folder) for name, digest in plan.checkpoints.items()}
    return replace(plan, checkpoints=pinned)


def with_learned_codebook(plan: Plan, learned: Mapping[str, Any] | None) -> Plan:
    """Return the plan with the result of its private setup in place of any earlier one, or with None without one."""
    stated = plan.stated_codebook
    if learned is not None:
        learned = respell_entries(learned, stated, plan.target)
    if learned == plan.learned_codebook:
        return plan
    return replace(plan, codebook=stated, learned_codebook=learned)


def count_population(plan: Plan, parties: int) -> Plan:
    """Return the plan with noise for a roster of ``parties``, if its budget awaits one and that exceeds the cohort."""
    if plan.privacy is None or not plan.privacy.awaits_roster or parties <= (plan.protocol.terms().cohort or parties):
        return plan

    originals = {name: plan.get_original(name) for name in ("protocol", "aggregation")}
    return replace(plan, **originals, privacy=plan.privacy.with_population(parties))


def load(path: str | Path, tables: Mapping[str, Any]) -> tuple[Plan, dict[str, Any]]:
    """Read a TOML plan and any additional tables in its file.

    Afterwards the modules next to the file are importable, and relative data paths resolve from its folder.

    Args:
        path: the file.
        tables: the dataclass of each additional top-level table, by name. Tables absent from the file are omitted.

    Returns:
        The plan, and the values of the additional tables by name.
    """
    path = Path(path)
    try:
        text = read_toml_text(path)
    except ConfigError as error:
        raise PlanError([str(error)], str(path)) from None

    return parse(text, tables, str(path), path.parent)


def parse(
    text: str, tables: Mapping[str, Any], source: str = "plan", folder: Path | None = None
) -> tuple[Plan, dict[str, Any]]:
    """Parse a plan from ``text``, as :func:`load` does from a file.

    Args:
        text: the plan's TOML.
        tables: as for :func:`load`.
        source: the plan's name in errors.
        folder: the folder with a local plan's modules and files. None for a plan received from someone else.
    """
    parsed = parse_file(text, tables, source, folder)
    try:
        return Plan(**parsed.fields), parsed.extra_tables
    except PlanError as error:
        raise PlanError(sorted(error.mistakes), source) from None


def plain(plan: Plan, defaults: bool = False) -> dict[str, Any]:
    """Return the plan as plain data: the content of its file.

    Args:
        plan: the plan.
        defaults: whether to include the settings that have their default value.
    """
    table: dict[str, Any] = {"name": plan.name} if plan.name else {}
    if plan.purpose:
        table["purpose"] = plan.purpose
    table["seed"] = plan.seed
    if plan.published_constructions_only:
        table["published_constructions_only"] = True
    if plan.code:
        table["code"] = plan.code

    table["protocol"] = schema.write(plan.protocol, defaults)
    if "learner" in plan.protocol.uses:
        # A bundle's learner is not built on this machine, and holds the table that it was given.
        learner = get_written_learner(plan.learner) if plan.code else plan.learner
        table["learner"] = schema.write(learner, defaults)

    if "aggregation" in plan.protocol.uses or plan.aggregation != make_plain_mean():
        table["aggregation"] = [schema.write(stage, defaults) for stage in stages(plan.aggregation)]
    if plan.data is not None:
        table["data"] = schema.write(plan.data, defaults)
    if plan.inputs:
        table["inputs"] = dict(plan.inputs)
    table |= plan.study.to_dict()
    if plan.labels:
        table["labels"] = dict(plan.labels)
    if plan.embeddings:  # their digests are under [checkpoints]
        table["embeddings"] = dict(plan.embeddings)
    if plan.preparation:
        table["preparation"] = dict(plan.preparation)
    if plan.checkpoints:
        table["checkpoints"] = dict(plan.checkpoints)
    if plan.stated_codebook:
        table["codebook"] = to_file_keys(plan.stated_codebook)
    if plan.privacy is not None:
        table["privacy"] = schema.write(plan.privacy, defaults)
        table["privacy"].pop("name", None)  # the table's key already says what it is

    return table


def format_resolved(plan: Plan) -> str:
    """Return the text in which a run stores and sends its plan; see :mod:`hansa.plan.resolved`."""
    tables = mark_resolved(plain(plan, defaults=True), plain(plan))
    return to_toml(tables | _list_deployment_tables(plan))


def _list_deployment_tables(plan: Plan) -> dict[str, Any]:
    return {"deployment": {"require_same_classes": True}} if plan.require_same_classes else {}


def _compose(parts: Sequence[Any]) -> Aggregation[Any, Any]:
    """Return the pipeline of these stages, whose errors name them as a plan does."""
    return compose(parts, [schema.display_name(type(part)) for part in parts])
