"""Node policy: the runs that a party's owner allows. No other party's settings can relax it.

The policy is the ``[policy]`` table of ``node.toml``. It is a default-deny allowlist: an empty or missing list allows
nothing, and ``"*"`` allows everything. An empty policy therefore rejects every run, and a protocol added in a new
Hansa release never runs until the owner lists it, or approves its run under :data:`STABLE`.

A policy may have *rules*, each of which grants datasets to submitters and overrides some settings for them. Applying a
rule gives another :class:`Policy`, called a *variant*. The variants for one submitter and dataset are their *grants*.
:meth:`Policy.select` picks the one for a run, and :mod:`.checks` tests the run against it.
"""

from __future__ import annotations

import operator
import re
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import KW_ONLY, dataclass, field, fields, replace
from itertools import product
from math import isfinite
from typing import TYPE_CHECKING, Annotated, Any, Final, Literal, final

from hansa.config import registry, schema
from hansa.config.checkpoints.names import format_pinned, is_pinned, split_digest
from hansa.config.stability import list_stable
from hansa.config.toml import Lines
from hansa.core.disclosure import DisclosureRules, OutputChecker
from hansa.core.disclosure.declarations import (
    DECLARATION,
    Declaration,
    comes_later_in,
    drops_requirement,
    extends_allowlist,
    is_higher,
    is_lower,
    lifts_restriction,
    raises_any_limit,
    raises_limit,
    replaces_requirement,
    setting,
)
from hansa.core.disclosure.rules import apply_profile
from hansa.core.initial_model import SCHEME
from hansa.core.privacy.construction import KEY_LEVELS, KeyLevel
from hansa.core.privacy.relation import Relation
from hansa.crypto.primitives.ssh_signature import read_key
from hansa.deployment.audit_log.witness_quorum import RequiredWitnesses
from hansa.deployment.guard.policy import floors
from hansa.deployment.guard.policy.attestation import RequiredEvidence
from hansa.deployment.identity.coordinator_names import POLICY_PREFIX
from hansa.errors import ConfigError, TrustError
from hansa.privacy.renyi_filter import RELATIONS

ANY: Final = registry.ANY
STABLE: Final = "stable"
"""The entry of ``protocols`` and ``learners`` for every stable built-in one. It counts only under manual approval."""
_VERTICAL_MODELS: Final = ("mpc_regression", "split_learning")
"""The protocols of ``allow_vertical_models``."""
HUB: Final = "hub"
PARTY: Final = re.compile(r"[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?")
"""The form of a member's name, which is that of a DNS label."""


def is_listed(name: str, allowlist: Sequence[str]) -> bool:
    """Return whether an allowlist has the name or ``"*"``."""
    return name in allowlist or ANY in allowlist


def is_vertical_model(group: str, name: str) -> bool:
    """Return whether ``allow_vertical_models``, and not its maturity, decides if :data:`STABLE` covers a method."""
    return group == "protocols" and name in _VERTICAL_MODELS


def submitter_name(kind: str, name: str) -> str:
    """Return a submitter's name as policies spell it: bare for the kind ``submitter``, else ``kind/name``.

    >>> submitter_name("submitter", "ada"), submitter_name("operator", "ada")
    ('ada', 'operator/ada')
    """
    return name if kind == "submitter" else f"{kind}/{name}"


@final
@dataclass(frozen=True)
class Required:
    """A stage that the aggregation must contain, with bounds on its settings.

    Args:
        stage: its registered name, such as ``"clip"``.
        min, max: inclusive lower and upper bounds by setting name, such as ``max = { clip_norm = 10.0 }``.
    """

    stage: str
    min: Mapping[str, float] = field(default_factory=dict)
    max: Mapping[str, float] = field(default_factory=dict)


@final
@dataclass(frozen=True)
class Policy:
    """The ``[policy]`` table of a node. A run must satisfy every setting.

    Args:
        submitters: who may submit runs: ``"ada"``, or ``"operator/ada"`` for an operator.
        data: the names of the datasets that runs may use.
        protocols: the allowed protocols, by name. Under manual approval, ``"stable"`` stands for every built-in one
            that is stable in the installed release, except as ``allow_vertical_models`` says.

            A driver that declares queries needs both ``"driver"`` and ``"analysis"``. It can run each declared query
            once. The node judges each as if it were submitted alone, and refuses the whole run if one fails, or if
            different rules apply to the two protocols.
        learners: the allowed learners, by name. ``"stable"`` works as in ``protocols``.
        approval: ``"manual"`` asks the owner to approve each run that the policy allows; ``"automatic"`` does not.
        approvers: two or more users who must all approve each run, each name with the line of an Ed25519 SSH public
            key. If empty, the node's user decides alone.

            The signed text names the run, its plan, its submitter and the data's version, so a signature is valid only
            for this node and this offer. The node accepts none until it has read the data, and a resumed run needs new
            ones. The audit log records each approver with their key. All approvers also sign a release, and one of them
            can withhold it.
        profile: how much the node checks: ``"trusted"``, ``"checked"`` or ``"private"``. Empty is ``"checked"``, except as
            ``per_site_output`` and ``max_epsilon`` say.

            ``"trusted"`` lifts the rules of ``disclosure`` that go beyond small counts, except for limits that the
            owner has written. ``"private"`` needs a ``max_epsilon`` for every dataset.
        release: ``"manual"`` makes the hub hold each run's result until this node's owner releases it; ``"automatic"``
            does not.

            Until every such node has released a run, only those nodes see its answer, model, metrics and report, and no
            plan can start from it. ``hansa submit``, ``hansa watch`` and ``Job.result()`` wait. For a withheld result,
            ``Job.result()`` raises ``NotAuthorized``, whose ``code`` is a ``ResultWithheld`` with the ``node`` and its
            ``reason``. Withholding refunds neither epsilon nor a query. Both audit logs record each decision with the
            result's SHA-256.

            - Only a completed run can be released, so the metrics of a failed or stopped run stay hidden.
            - A hold outlasts restarts and resumes, even if the node leaves the run or changes its policy. A revoked
              node can release nothing until it has joined again.
            - The node refuses runs that the hub cannot hold: those with a driver or a server on a node, and
              decentralized and vertical ones. It also refuses results with a row per site, which its owner may not
              read.
            - If the setting is added during a run, the node withdraws. The run is held only if it is resumed with the
              node.
        expressions: whether a plan may define a study cohort, variables, a target or features. ``"none"`` refuses such
            a plan, ``"approved"`` asks the owner unless they have approved the same definitions for the dataset, even
            under automatic approval, and ``"any"`` treats it like any other plan.

            Weights, a split or a threshold can set people apart too. So a plan's ``weight``, ``exposure``, ``event``,
            ``threshold`` and ``split_by``, and a ``test`` or ``seed`` other than the default, count as definitions, and
            must leave an effective sample size of ``min_rows`` people. They replace the binding's. A plan without
            ``[preparation]`` only fills in options that the binding lacks. A node takes such a plan's target,
            weights, outcome and ``split_by`` only under manual approval or with ``"any"``, and never with ``"none"`` or
            ``disclosure.columns``.

            No definition can read a ``party``, ``weight``, split, ``person``, ``ids`` or dropped column, or one outside
            ``disclosure.columns``. A variable must pass every rule that a stored column does. The audit log has the
            definitions' digest and text.

            Unless ``min_rows`` is 1, a site trains only on a study cohort of at least ``min_rows`` of its own people,
            and an exact query fails in these cases, whoever approves it:

            - The study cohort is empty or has fewer than ``min_rows`` rows.
            - Fewer than ``min_rows`` rows hold nearly all of a variable's variance: each has about ten times the
              squared distance from its site's median of all other rows together. A query that can do without the
              variable goes on.
            - In a secure sum, fewer than ``min_parties`` sites have rows in the study cohort, complete rows, values of
              a queried column, or different values of a variable. A table loses only the line of such a column.

            The first two count rows as ``disclosure.scope`` says. A site that fails one on its own rows sends zeros,
            and does not count towards ``min_parties``.

            Under DP, a refusal that depends on the rows would be an output without noise. The rules that count rows
            therefore apply neither where noise replaces ``min_rows``, nor to training with an epsilon of at most 10 and
            a delta of at most ``max_delta``. DP-SGD counts only with a ``[privacy]`` budget; without one, the noise
            does not cover the node's decision. For the same reason, a column's type and format come from the whole
            table, and ``task = "auto"`` does not look at the study cohort. Declared classes or a text target then mean
            classification, and otherwise the learner's loss decides. If the learner has both tasks, a stored column is
            judged by the whole table, and a numeric variable is a regression target.
        allowed_imports: the objects that a plan may import and call, such as a PyTorch model: ``"package.module:Name"``
            or ``"package.module:*"``. scikit-learn estimators need no entry, as their learner checks them.
        allowed_models: the pretrained models that a plan may load (``"hf:distilbert/distilbert-base-uncased"``), and
            the uploaded initial models that it may start from (``"sha256:..."`` or ``"sha256:*"``).
        aggregators: the machines that may run the server role: ``"hub"``, node names, and for a driver on its
            submitter's machine ``"coordinator/ada"`` or ``"coordinator/*"``.
        require_stages: stages that the aggregation must contain, such as ``["secure_sum"]``. A stage that the protocol
            never uses does not count.

            ``min`` and ``max`` bound a stage's numeric settings, as in
            ``[{ stage = "clip", max = { clip_norm = 10.0 } }]``.
        forbid_stages: stages that the aggregation must not contain.
        plan_digests: if not empty, only plans with these digests are allowed.
        min_parties: the minimum number of sites in an aggregate, after dropouts. In a fleet it counts the devices'
            reports.

            It also guards against differencing. The node records an exact query and its sites before it first sends a
            sum or a tally. A query on the same columns over other sites waits for the owner if the answers together
            could reveal sums over fewer than ``min_parties``. That holds under automatic approval and under every
            profile. An approval also covers later queries on these columns over the same sites.

            - Columns are compared as the table resolves them: in any case, with any whitespace, as ``target``, as
              ``COLUMN=CATEGORY``, or through a plan's definitions.
            - If either plan has ``optional_columns``, any other set of sites waits, because the node cannot know which
              of them add to a sum. For the same reason, every repeat waits with ``quorum`` below 1 or without secure
              aggregation.
            - Queries with ``record_level_dp`` at an epsilon of at most 10 and a delta of at most ``max_delta`` are
              exempt, because a difference carries their noise.
            - A run that starts with fewer sites than were offered can no longer wait. It fails before the node sends a
              sum, and ``hansa resume`` then asks the owner. A driver that trains and queries resumes only with the
              sites that it began with.
        min_rows: the minimum number of rows behind each value of an exact answer. A plan with a lower threshold is
            refused. 1 switches off every rule of ``disclosure`` but ``columns``.

            The output checker does not run on a query with noise. Unless ``min_rows`` is 1, such a query must therefore
            give one row, or one ``person``, an epsilon of at most 10 at a delta of at most ``max_delta``. With
            ``disclosure.check_training``, the same holds for boosting.

            - ``record_level_dp`` and local DP count, since the node adds all of the noise.
            - ``skellam`` and ``discrete_gaussian`` count, which trusts the other sites to add their shares. Under
              ``scope = "site"`` they count only with ``peers``.
            - ``gaussian`` and ``dp_ftrl`` do not count, since the server sees the exact sums first.

            A noisy value can thus rest on fewer than ``min_rows`` people. The approval page warns if the whole study
            cohort is that small, but not of a single small cell. Repeated queries average the noise away, which only
            ``max_epsilon`` prevents.
        per_site_output: whether a result may show this site's share on its own, as its test metrics, a table by site, a
            meta-analysis or a coefficient of the site does.

            A regression may adjust for ``site`` without it. The answer then lacks the sites' terms, whatever interacts
            with them, the intercept, the measures of fit and ``fit``. The server still sees each site's sums, and the
            sites see each other's coefficients. A node therefore refuses such a model under ``scope = "site"``, and
            under automatic approval without a ``profile``. The model's predictions and a list of the site's ``levels``
            remain output per site.

            Unless every evaluated site agrees, training reports only pooled metrics of at least two sites, and
            ``party_*_mean``, ``_median`` and ``_worst_decile`` are NaN. With ``secure_sum``, the server too sees only
            their sum. The setting has these limits:

            - Cross-site evaluation, ``held_out_site`` and ``evaluation.compare`` exist to compare sites. Under manual
              approval, approving such a run is consent.
            - The server sees each site's metrics if it runs on a node, with another kind of secure aggregation, or in
              distillation.
            - ``min_parties = 1`` allows results of one site regardless: a run of one site, the training loss of a round
              with one contributor, and a driver that sees each reply.
            - It does not cover what the server computes from the updates, such as a robust rule's verdicts and
              contribution values.
            - It governs the column ``site``, and not a stored column that identifies the site, such as a postcode. If a
              query selects rows by such a column, ``min_parties`` applies, unless ``min_rows`` is 1. As a covariate or
              the groups of a contingency table, it is not checked.
        max_epsilon: per dataset, the lifetime epsilon across all runs, such as ``{ hearts = 8.0 }``; ``"*"`` covers all
            other datasets. Only plans with a privacy budget may then use the dataset. For a fleet's population it
            bounds each run, since every device keeps its own lifetime total.

            - A run reserves its epsilon when the node accepts it, and returns the unused part at its end. With secret
              client sampling it costs all of it, even if it never sampled this node.
            - The node accounts for each answer before sending it, and sends no more than the plan allows, whatever the
              server requests. The ledger survives restarts, crashes and deleted runs.
            - Client-level runs compose more tightly than a sum: ten runs with an epsilon of 1 cost about 4.
              Example-level runs count in full, and their deltas add up too. ``max_delta`` does not bound that sum.

            Two names share their spend, and the strictest of their limits, if they have ever been bound to the same
            file or to identical copies. Copies are compared by their size and their first and last 64 KiB. A name keeps
            its spend when its file changes. Another ``sheet``, ``table`` or ``query`` counts as other data, and so does
            an edited copy under a new name.

            Without a ``profile``, a second name for the file that has no limit stays outside the budget. The node also
            cannot know what a name stood for if it was removed before both copies of the ledger were lost; bind the
            data under it once more to carry its spend over. ``hansa doctor`` warns of both cases.
        max_delta: the maximum delta of a plan on a dataset with ``max_epsilon``, and the delta at which its epsilon is
            computed. It also bounds the delta of noise that replaces ``min_rows``. Keep it well below one over the
            number of people.
        check_every_delta: whether ``max_delta`` bounds the delta of all other plans too.
        epsilon_unit: the privacy unit of ``max_epsilon``: ``"client"``, ``"example"``, or ``"auto"`` for that of the
            dataset's first run.

            Client-level DP converts to example-level, which from add/remove about doubles epsilon. A run that cannot be
            converted is refused.
        epsilon_adjacency: the adjacency of ``max_epsilon``: ``"add/remove"``, ``"replace-one"``, or ``"auto"`` for that
            of the dataset's first run.

            Add/remove converts to replace-one, which about doubles epsilon. A run that cannot be converted is refused.
        trust_hub: whether ``max_epsilon`` credits noise that the hub could remove or omit.

            The node's own noise, as in example-level DP, local DP and ``record_level_dp``, always counts. If this is false,
            ``noise = "shared"``, ``skellam`` and ``discrete_gaussian`` need ``peers``. ``gaussian`` and ``dp_ftrl``
            need a server among the ``peers``, and an epsilon that does not rely on secret client sampling. Distributed noise
            inside a Paillier sum needs such a server too, because that sum trusts it to follow the protocol.
        peers: if not empty, the only other nodes allowed in a secure sum or as direct peers, each name with its key
            fingerprint. The hub then cannot invent sites.

            The node then also refuses a run in which the hub acts as a data owner. With ``two_server_sum``, the second
            server needs the list too.
        max_queries: per dataset, the lifetime limit on analytics queries, such as ``{ hearts = 100 }``; ``"*"`` covers
            all other datasets.

            A resumed run counts once, and a study counts once for each of its analyses. Each query that a driver
            declares counts, and enters the history of queries, when the run starts. The node cannot read the replies to
            a Flower app's query messages, so neither this limit nor the output checker applies to them.
        max_rounds: the maximum number of rounds in a run; 0 for no limit.

            It applies to each query of a driver as it does to the training, and allows a driver one more evaluation
            than rounds.
        max_deadline: the maximum round timeout, in seconds.

            A default deadline does not count the time of training, which ``[limits] max_run_time`` bounds.
        min_quorum: the minimum quorum, as a fraction of the round's sites. Above 0, it also refuses rounds of variable
            size.
        min_batch_size: the minimum number of rows in a training batch, including an epoch's last one.

            Under example-level DP it bounds the plan's ``batch_size``, and not the number of usable rows.
        min_intersection: the minimum size of the PSI intersection that the parties train on, or whose size they learn.

            PSI, feature selection and training abort on a smaller one, before a host learns its members. With
            ``method = "kkrt"`` or published IDs, the guest learns them first. The prediction protocols and
            ``unbalanced_psi`` can look up a single ID regardless, so leave them out of ``protocols`` to prevent that.

            Like all limits on vertical runs, it assumes semi-honest parties: a guest can fill an intersection with IDs
            that it knows to be common.
        max_label_epsilon: per dataset, the maximum ``label_epsilon`` of each vertical run that uses labels; ``"*"``
            covers all other datasets.

            It also forbids ``joint_prediction`` to score labelled rows. It does not bound the total over several runs.
        max_rows_per_day: per dataset, the maximum number of rows that the site helps to predict in 24 hours; ``"*"``
            covers all other datasets.

            It counts each ID that a guest looks up in any ``prediction_service`` run. It refuses the other prediction
            protocols, and does not otherwise cover PSI and training.
        allow_open_sums: whether a run may show another party this site's own updates or sums, without strong noise of its own.
            The plain mean does, and so do robust rules, FedBuff and the valuation of sites. ``min_parties = 1`` allows that too.
        allow_exact_histograms: whether boosting may show the server exact histograms, from which it can read single people's
            outcomes even in a secure sum. They come with ``propose_trees = false``, and with the metrics ``average_precision``
            and ``ks``. ``min_rows = 1`` allows them too.
        allow_nonprivate_language_models: whether a run may train a language model without strong noise at the sites,
            although whoever gets that model can make it repeat a record word for word.
        allow_evaluation: whether the owner's approval suffices for ``hansa evaluate``. Its model file then need not be in
            ``allowed_models``, and this site may evaluate alone unless ``min_parties`` is above 2. It has no effect under
            automatic approval.
        allow_checkpoints: whether the owner's approval of a run covers the pretrained models that its plan pins, which then
            need not be in ``allowed_models``. It has no effect under automatic approval.
        allow_vertical_models: whether ``"stable"`` in ``protocols`` covers ``mpc_regression`` and ``split_learning``,
            whatever their maturity. It has no effect under automatic approval.
        allow_split_learning: whether that holds for ``split_learning``, whose gradients can reveal the labels better than
            its model predicts them.
        allow_shared_noise: whether a plan may have ``noise = "shared"``, under which this site adds only a share of the noise of
            DP-SGD. That holds despite ``published_constructions_only``.
        hold_retraining: whether a run waits for the owner, even under automatic or standing approval, if it or an earlier
            run trains or evaluates a model without DP, and their rows differ in fewer than ten people, or ``min_rows`` if
            that is more. Otherwise only the approval screen and the node's log say so.
        share_reasons: whether a scorecard's predictions may name this node's own features as reason codes.

            It does not hide the node's share of each score, from which a guest can often infer its bins.
        min_key_level: the minimum security level of Paillier and Okamoto-Uchiyama keys: ``"112-bit"``, ``"128-bit"``,
            or ``"toy"`` for tests.
        published_constructions_only: whether to refuse plans that can use one of Hansa's own, unreviewed cryptographic
            constructions.

            If an invited node requires this, the hub sets the plan's setting of the same name at submission, and says
            so in the run's events. The run then has that plan's digest, and may be slower or noisier. A plan that sets
            it to false is refused instead. The submitter must set it if the node has not connected since the hub
            started, or if only some of its rules require it.
        allow_okamoto_uchiyama: whether SecureBoost, and ``mpc_regression`` without a dealer, may use Okamoto-Uchiyama
            encryption despite ``published_constructions_only``.

            The scheme is several times as fast as textbook Paillier, but a host that deviates from the protocol may
            recover the guest's key. The hub selects it only if every invited node admits it under all of its rules.
        require_attestation: the hardware evidence of its software that a hub must present, for each connection and for
            each run's plan. This is experimental.
        require_witnesses: the witnesses that must cosign the hub's audit log checkpoint before the node does.
        disclosure: the rules that the output checker applies besides ``min_rows``.

            The node applies the rules that need no rows when a run is offered, and then tells the submitter the reason.
        rules: grants of datasets to submitters, each a ``[[policy.rules]]`` table with ``submitters``, ``data`` and
            settings of its own. Among the rules for a run's submitter and dataset, the first that lists its protocol
            applies. Only without such rules do the other settings decide alone.
        lines: the table's line numbers in its file, for error messages.
    """

    protocols: tuple[str, ...] = setting((), extends_allowlist)
    learners: tuple[str, ...] = setting((), extends_allowlist)
    submitters: tuple[str, ...] = setting((), extends_allowlist)
    data: tuple[str, ...] = setting((), extends_allowlist)
    allowed_imports: tuple[str, ...] = setting((), extends_allowlist)
    aggregators: tuple[str, ...] = setting((HUB,), extends_allowlist)
    require_stages: tuple[Annotated[Required, schema.Text(Required)], ...] = setting((), drops_requirement)
    forbid_stages: tuple[str, ...] = setting((), drops_requirement)
    plan_digests: tuple[str, ...] = setting((), lifts_restriction)
    min_parties: int = setting(2, is_lower, risk="an aggregate may be this site's contribution alone")
    min_rows: int = setting(5, is_lower, risk="a released value may rest on very few rows")
    min_intersection: int = setting(0, is_lower)
    max_rounds: int = setting(10000, raises_limit)
    max_deadline: float = setting(3600.0, raises_limit)
    max_epsilon: Mapping[str, float] = setting(dict, raises_any_limit, is_node_wide=True)
    max_delta: float = setting(
        1e-05, is_higher, risk="a guarantee may fail with a higher probability", is_node_wide=True
    )
    max_queries: Mapping[str, int] = setting(dict, raises_any_limit, is_node_wide=True)
    max_rows_per_day: Mapping[str, int] = setting(dict, raises_any_limit, is_node_wide=True)
    approval: Literal["automatic", "manual"] = setting("manual", comes_later_in("manual", "automatic"))
    approvers: Mapping[str, str] = setting(dict, drops_requirement)
    require_attestation: RequiredEvidence = setting(RequiredEvidence, replaces_requirement, is_node_wide=True)
    require_witnesses: RequiredWitnesses = setting(RequiredWitnesses, replaces_requirement, is_node_wide=True)
    lines: Lines = field(default=Lines("policy"), compare=False, repr=False, metadata={schema.ASIDE: True})

    _: KW_ONLY
    profile: Literal["", "trusted", "checked", "private"] = setting(
        "", comes_later_in("private", "checked", "", "trusted"), is_node_wide=True
    )
    release: Literal["automatic", "manual"] = setting("automatic", comes_later_in("manual", "automatic"))
    expressions: Literal["none", "approved", "any"] = setting(
        "approved",
        comes_later_in("none", "approved", "any"),
        risk="a plan may filter rows and derive variables in ways that nobody at this site has read",
    )
    allowed_models: tuple[str, ...] = setting((), extends_allowlist)
    per_site_output: bool = setting(False, is_higher, risk="a result may show this site's share on its own")
    min_quorum: float = setting(0.0, is_lower)
    min_batch_size: int = setting(1, is_lower)
    min_key_level: KeyLevel = setting(
        "112-bit", comes_later_in(*reversed(KEY_LEVELS)), risk="encryption keys may be too short to protect"
    )
    max_label_epsilon: Mapping[str, float] = setting(dict, raises_any_limit, is_node_wide=True)
    allow_open_sums: bool = setting(
        False, is_higher, risk="the server may see this site's own updates or sums, and reconstruct records from them"
    )
    allow_exact_histograms: bool = setting(
        False, is_higher, risk="the server may read single people's outcomes from the histograms of boosted trees"
    )
    allow_nonprivate_language_models: bool = setting(
        False, is_higher, risk="whoever gets a language model may make it repeat this site's records word for word"
    )
    allow_evaluation: bool = setting(True, is_higher)
    allow_checkpoints: bool = setting(True, is_higher)
    allow_vertical_models: bool = setting(True, is_higher)
    allow_split_learning: bool = setting(False, is_higher)
    allow_okamoto_uchiyama: bool = setting(
        False, is_higher, risk="a host that deviates from the protocol may recover the guest's key"
    )
    allow_shared_noise: bool = setting(True, is_higher)
    hold_retraining: bool = setting(True, is_lower)
    share_reasons: bool = setting(False, is_higher)
    published_constructions_only: bool = setting(
        True, is_lower, risk="plans may use constructions that no cryptographer has reviewed"
    )
    peers: Mapping[str, str] = setting(dict, lifts_restriction, is_node_wide=True)
    trust_hub: bool = setting(
        False, is_higher, risk="max_epsilon counts noise that the hub could remove or omit", is_node_wide=True
    )
    check_every_delta: bool = setting(
        True,
        is_lower,
        risk="a training plan may have any delta, unless its dataset has a max_epsilon",
        is_node_wide=True,
    )
    epsilon_unit: Literal["auto", "client", "example"] = setting("auto", operator.ne, is_node_wide=True)
    epsilon_adjacency: Literal["auto", "add/remove", "replace-one"] = setting("auto", operator.ne, is_node_wide=True)
    disclosure: DisclosureRules = field(default_factory=DisclosureRules)
    rules: tuple[PolicyRule, ...] = ()

    def __post_init__(self) -> None:
        object.__setattr__(self, "disclosure", apply_profile(self.profile, self.disclosure))

        errors = [
            *self._validate_names(),
            *_validate_code(self.allowed_imports),
            *_validate_models(self.allowed_models),
            *_validate_approvers(self.approvers, self.approval),
            *floors.validate_floors(self),
            *self._validate_limits(),
        ]
        if not errors:  # each rule inherits these settings, and would repeat their errors
            errors = list(self._validate_rules())
        if errors:
            raise ConfigError("\n".join(errors))

    def _validate_names(self) -> Iterator[str]:
        """Yield an error message for each malformed plan digest, submitter and aggregator."""
        for digest in self.plan_digests:
            if not re.fullmatch(r"[0-9a-f]{64}", digest):
                yield f"plan_digests contains {digest!r}, but a plan digest is 64 hexadecimal digits"

        remedy = "use lower-case letters, digits and '-'"
        for name in self.submitters:
            if name != ANY and not PARTY.fullmatch(name.removeprefix("operator/")):
                yield f"submitters contains {name!r}, which is not a valid name; {remedy}"
        for name in self.aggregators:
            member = name.removeprefix(POLICY_PREFIX)
            if member != ANY and not PARTY.fullmatch(member):
                yield f"aggregators contains {name!r}, which is not a valid name; {remedy}"

    def _validate_limits(self) -> Iterator[str]:
        """Yield an error message for each numeric limit that is out of range."""
        if self.min_parties < 1:
            yield f"min_parties must be at least 1, not {self.min_parties}"
        if self.max_rounds < 0:
            yield f"max_rounds must be 0 (no limit) or more, not {self.max_rounds}"
        if not (isfinite(self.max_deadline) and self.max_deadline > 0):
            yield f"max_deadline must be a finite number above 0, not {self.max_deadline:g}"

        for name, limit in self.max_epsilon.items():
            if not (isfinite(limit) and limit > 0):
                yield f"max_epsilon of {name!r} must be a positive number, not {limit:g}"

        for key, limits in (("max_queries", self.max_queries), ("max_rows_per_day", self.max_rows_per_day)):
            for name, max_count in limits.items():
                if max_count < 0:
                    yield f"{key} of {name!r} must be 0 or more, not {max_count}"

        if self.profile not in ("", "trusted", "checked", "private"):
            yield f'profile must be "trusted", "checked" or "private", not {self.profile!r}'
        if self.profile == "private" and self.epsilon_unit == "client":
            yield 'profile = "private" keeps its budget per row or person; remove epsilon_unit'
        if self.profile == "private" and (not self.max_epsilon or None in map(self.limit_of, self.data)):
            yield 'profile = "private" needs a budget for every dataset, such as max_epsilon = { "*" = 8.0 }'

        if not 0 < self.max_delta < 1:
            yield f"max_delta must be between 0 and 1, not {self.max_delta:g}"

    def _validate_rules(self) -> Iterator[str]:
        """Yield an error message for each rule that has an invalid setting, or that earlier rules shadow."""
        earlier: list[Policy] = []
        for index in range(len(self.rules)):
            try:
                variant = self._make_variant(index)
            except ConfigError as error:
                yield from (f"rules[{index}].{line}" for line in str(error).splitlines())
                continue

            # A run is a triple of a dataset, a submitter and a protocol.
            runs = list(product(variant.data, variant.submitters, variant.list_methods("protocols")))
            if runs and all(_is_covered(run, earlier) for run in runs):
                yield f"rules[{index}] never applies, because earlier rules match all of its runs; move it before them"

            earlier.append(variant)

    def list_methods(self, group: str) -> list[str]:
        """Return the names that ``protocols`` or ``learners`` allows, with :data:`STABLE` spelled out."""
        entries = getattr(self, group)
        names = [name for name in entries if name != STABLE]
        if STABLE in entries and self.approval == "manual":
            for name in list_stable(group):
                if not is_vertical_model(group, name):
                    names.append(name)
            if group == "protocols" and self.allow_vertical_models:
                names.append("mpc_regression")
                if self.allow_split_learning:
                    names.append("split_learning")
        return names

    def covers(self, data: str, submitter: str, protocol: str) -> bool:
        """Return whether the allowlists contain a run's dataset, submitter and protocol."""
        protocols = self.list_methods("protocols")
        return is_listed(data, self.data) and is_listed(submitter, self.submitters) and is_listed(protocol, protocols)

    def _make_variant(self, index: int) -> Policy:
        """Return the policy with a rule's settings, and with their lines, so that a refusal cites the rule."""
        overrides = self.rules[index].overrides
        line_numbers = dict(self.lines.numbers)
        for name in overrides:
            line_numbers[f"policy.{name}"] = self.lines.find(f"policy.rules[{index}].{name}")
        return replace(self, **overrides, rules=(), lines=Lines(self.lines.source, line_numbers))

    def list_grants(self, data: str, submitter: str) -> list[Policy]:
        """Return the policies of the rules for a submitter and a dataset; without such a rule, only this policy."""
        grants = [self._make_variant(index) for index, rule in enumerate(self.rules) if rule.matches(data, submitter)]
        return grants or [self]

    def select(self, data: str, submitter: str, protocol: str) -> Policy:
        """Return the policy for a run: the first grant that lists its protocol, or else the first, which refuses it.

        >>> policy = Policy(rules=(PolicyRule(submitters=("ada",), data=("hearts",), min_parties=4),))
        >>> policy.select("hearts", "ada", "fedavg").min_parties, policy.select("lungs", "ada", "fedavg").min_parties
        (4, 2)
        """
        grants = self.list_grants(data, submitter)
        for grant in grants:
            if grant.covers(data, submitter, protocol):
                return grant
        return grants[0]

    def grants(self, data: str, submitter: str) -> bool:
        """Return whether a submitter may use a dataset at all."""
        # Every matching rule lists both, so the first grant answers for all. Without one, it is this policy.
        policy = self.list_grants(data, submitter)[0]
        return is_listed(data, policy.data) and is_listed(submitter, policy.submitters)

    @property
    def variants(self) -> list[Policy]:
        """The policy of each rule, followed by this one unless it leaves all grants to its rules."""
        variants = [self._make_variant(index) for index in range(len(self.rules))]
        grants_without_rules = bool(self.submitters and self.data)
        if not self.rules or grants_without_rules:
            variants.append(self)
        return variants

    @property
    def requires_published(self) -> bool:
        """Whether ``published_constructions_only`` holds for every run, whichever rule applies to it."""
        return all(variant.published_constructions_only for variant in self.variants)

    @property
    def plan_requirements(self) -> tuple[bool, bool, bool]:
        """The fields of :class:`~hansa.deployment.wire.packets.PlanRequirements`, by which a hub adapts plans."""
        variants = self.variants
        needs_several = all(variant.min_parties > 1 for variant in variants)
        refuses_okamoto_uchiyama = any(
            variant.published_constructions_only and not variant.allow_okamoto_uchiyama for variant in variants
        )
        return self.requires_published, needs_several, refuses_okamoto_uchiyama

    @property
    def allowlist(self) -> tuple[str, ...]:
        """Every import and model that a plan may refer to."""
        return (*self.allowed_imports, *self.allowed_models)

    def allows_reference(self, reference: str) -> bool:
        """Return whether a plan may name this code or model. A checkpoint that is listed by name must prove that name."""
        if not is_pinned(reference):
            return registry.is_listed(reference, self.allowlist)

        name, digest = split_digest(reference)
        return self.trusts_digest(name, digest) or registry.is_listed(registry.PRETRAINED + name, self.allowlist)

    def trusts_digest(self, name: str, digest: str) -> bool:
        """Return whether an approved run may load the files with this digest, even if its submitter has made them."""
        if self.allow_checkpoints and self.approval == "manual":
            return True

        lists_both = all(registry.is_listed(part, self.allowlist) for part in (registry.PRETRAINED + name, digest))
        return lists_both or format_pinned(name, digest) in self.allowlist

    @property
    def output_checker(self) -> OutputChecker:
        """The checker that applies ``min_rows`` and ``disclosure`` to what a run sends."""
        # A site term shows the server this site's sums, which the owner accepts on the approval screen or with a profile.
        accepts_site_sums = self.approval == "manual" or bool(self.profile)
        return OutputChecker(
            self.min_rows,
            self.disclosure,
            check_inference=self.profile != "trusted",
            min_parties=self.min_parties,
            allows_per_site_output=self.per_site_output,
            allows_site_terms=accepts_site_sums and self.disclosure.scope == "pooled",
        )

    def limit_of(self, data: str) -> float | None:
        """Return the lifetime epsilon limit for the dataset ``data``, or None if there is none."""
        return self.max_epsilon.get(data, self.max_epsilon.get(ANY))

    @property
    def relations(self) -> list[Relation]:
        """The neighbouring relations that a budget may keep, the strongest first."""
        # One person can reverse a site's update, which costs twice the epsilon of adding or removing that site.
        unit = "example" if self.profile == "private" else self.epsilon_unit
        return [
            relation
            for relation in RELATIONS
            if unit in ("auto", relation.unit) and self.epsilon_adjacency in ("auto", relation.adjacency)
        ]


def list_declarations(table: type[Policy | DisclosureRules]) -> dict[str, Declaration]:
    """Return the declarations of a table's settings, by name."""
    declared = [item for item in fields(table) if DECLARATION in item.metadata]
    return {item.name: item.metadata[DECLARATION] for item in declared}


NODE_WIDE: Final = frozenset(name for name, declared in list_declarations(Policy).items() if declared.is_node_wide)
"""The policy's settings that no rule may replace."""


def _add_policy_settings[T](rule: type[T]) -> type[T]:
    """Give a class an optional field for each setting that a rule may replace."""
    for name in (*list_declarations(Policy), "disclosure"):
        if name not in NODE_WIDE and name not in rule.__annotations__:
            rule.__annotations__[name] = f"{Policy.__annotations__[name]} | None"
            setattr(rule, name, None)
    return rule


@final
@dataclass(frozen=True, kw_only=True)
@_add_policy_settings
class PolicyRule:
    """A grant of datasets to submitters. Each setting that it gives replaces that of ``[policy]`` for their runs.

    A rule takes the settings of :class:`Policy` as keywords, and None inherits. Lifetime budgets and trust in the hub are no
    part of a rule: they hold across all submitters. ``disclosure`` replaces the policy's whole table, so an entry that it
    omits has its default.

    Args:
        submitters, data: the runs to which the rule applies; ``"*"`` matches any name.
    """

    submitters: tuple[str, ...]
    data: tuple[str, ...]

    if TYPE_CHECKING:  # a type checker does not see the added fields

        def __init__(self, *, submitters: tuple[str, ...], data: tuple[str, ...], **settings: Any) -> None: ...

        def __getattr__(self, name: str) -> Any: ...

    def __post_init__(self) -> None:
        for key, names in (("submitters", self.submitters), ("data", self.data)):
            if isinstance(names, str) or not names:
                raise ConfigError(f'{key} must list the names to which the rule applies, or be ["*"]')

    @property
    def overrides(self) -> dict[str, Any]:
        """The settings that the rule gives, by name."""
        names = [item.name for item in fields(self)]
        return {name: getattr(self, name) for name in names if getattr(self, name) is not None}

    def matches(self, data: str, submitter: str) -> bool:
        """Return whether the rule applies to a submitter's run on a dataset."""
        return is_listed(data, self.data) and is_listed(submitter, self.submitters)


@final
@dataclass(frozen=True)
class HubPolicy:
    """The ``[policy]`` table of a hub: the code that submitted plans may make it import and call.

    Args:
        allowed_imports: the objects allowed in addition to Hansa's built-in components, as for a node. Plugins from other
            packages also need an entry, ``"package.module:Name"``, as their package declares it.
        allowed_models: the pretrained and uploaded models allowed, as for a node.
        lines: the table's line numbers in its file, for error messages.
    """

    allowed_imports: tuple[str, ...] = ()
    lines: Lines = field(default=Lines("policy"), compare=False, repr=False, metadata={schema.ASIDE: True})
    allowed_models: tuple[str, ...] = field(default=(), kw_only=True)

    def __post_init__(self) -> None:
        errors = _validate_code(self.allowed_imports) + _validate_models(self.allowed_models)
        if errors:
            raise ConfigError("\n".join(errors))

    @property
    def allowlist(self) -> tuple[str, ...]:
        """Every import and model that a plan may refer to."""
        return (*self.allowed_imports, *self.allowed_models)

    def require_listed(self, code: Collection[str]) -> None:
        """Check that the hub may run a role of a plan that refers to these objects.

        Raises:
            ConfigError: an object is not in the allowlist.
        """
        for name in code:
            if not registry.is_listed(name, self.allowlist):
                setting = registry.name_allowlist(name)
                location = self.lines.place(f"policy.{setting}")
                raise ConfigError(
                    f"{location}: [policy] {setting} does not allow {abbreviate(name)} at the hub: let a node "
                    "that allows it run the server (--server NODE), or ask the hub's operator to list it"
                )


def _is_covered(run: tuple[str, str, str], policies: Collection[Policy]) -> bool:
    """Return whether one of the policies lists a run's dataset, submitter and protocol."""
    return any(policy.covers(*run) for policy in policies)


def _validate_approvers(approvers: Mapping[str, str], approval: str) -> list[str]:
    """Return an error message for each problem in the ``approvers`` setting."""
    errors = []
    keys = set()
    for name, line in approvers.items():
        if not PARTY.fullmatch(name):
            errors.append(f"approvers contains the invalid name {name!a}; use lower-case letters, digits and '-'")
        try:
            keys.add(read_key(line))
        except TrustError as error:
            errors.append(f"approvers: the key of {name!a}: {error}")

    has_enough_keys = len(keys) >= max(2, len(approvers))  # fewer keys than users means that two share one
    if approvers and not errors and not has_enough_keys:
        errors.append("approvers needs at least two users, each with a distinct key")
    if approvers and approval != "manual":
        errors.append('approvers requires approval = "manual"')

    return errors


def _validate_code(code: Collection[str]) -> list[str]:
    """Return an error message for each malformed entry in ``allowed_imports``.

    It may list models too.
    """
    import_pattern = r"[A-Za-z_][\w.]*:(\*|[A-Za-z_]\w*)"
    model_pattern = rf"{registry.PRETRAINED}[^*\s]+|{SCHEME}[0-9a-f]{{64}}"
    return [
        f"allowed_imports contains the invalid entry {name!r}; write package.module:Name or package.module:*"
        for name in code
        if name != ANY and not re.fullmatch(f"{import_pattern}|{model_pattern}", name, re.ASCII)
    ]


def is_allowlist_entry(reference: str) -> bool:
    """Return whether ``allowed_imports`` can list a string. Not every string with a colon in a plan names code."""
    return not _validate_code([reference])


def _validate_models(models: Collection[str]) -> list[str]:
    """Return an error message for each malformed entry in ``allowed_models``."""
    pattern = rf"{registry.PRETRAINED}(\*|[^*\s]+)|{SCHEME}(\*|[0-9a-f]{{64}})"
    return [
        f"allowed_models contains the invalid entry {name!r}; write hf:NAME, sha256:DIGEST, hf:* or sha256:*"
        for name in models
        if not re.fullmatch(pattern, name, re.ASCII)
    ]


def importable(policy: Policy) -> tuple[str, ...]:
    """Return what a plan may import on a node: the allowlisted code, and the registered components of installed packages."""
    return (*policy.allowlist, *registry.installed())


def abbreviate(text: str) -> str:
    """Quote a requested name for an error message, escaped and truncated."""
    return ascii(text if len(text) <= 80 else text[:77] + "...")
