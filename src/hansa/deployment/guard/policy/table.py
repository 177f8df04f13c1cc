"""Node policy: the runs that a party's owner allows. No other party's settings can relax it.

The policy is the ``[policy]`` table of ``node.toml``. It is a default-deny allowlist: an empty or missing list allows
nothing, and ``"*"`` allows everything. An empty policy therefore rejects every run, and a protocol added in a new
Hansa release never runs until the owner lists it, or approves its run under :data:`STABLE`.

A policy may have *rules*, each of which grants datasets to submitters and overrides some settings for them. Applying a
rule gives another :class:`Policy`, called a *variant*. The variants for one submitter and dataset are their *grants*.
:meth:`Policy.select` picks the one for a run, and :mod:`.checks` tests the run against it.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass, field, replace
from itertools import product
from math import isfinite
from typing import Annotated, Final, Literal, final

from hansa.config import registry, schema
from hansa.config.aliases import accepts_former_spellings
from hansa.config.built_in_entries import ENTRIES
from hansa.config.stability import list_stable
from hansa.config.toml import Lines
from hansa.core.disclosure import DisclosureRules, OutputChecker
from hansa.core.disclosure.rules import MIN_ROWS_ONLY
from hansa.core.initial_model import SCHEME
from hansa.core.privacy.construction import KeyLevel
from hansa.core.privacy.relation import Relation
from hansa.crypto.primitives.ssh_signature import read_key
from hansa.deployment.audit_log.witness_quorum import RequiredWitnesses
from hansa.deployment.guard.policy import floors
from hansa.deployment.guard.policy.attestation import RequiredEvidence
from hansa.deployment.guard.policy.rules import PolicyRule, Required, is_listed
from hansa.deployment.identity.coordinator_names import POLICY_PREFIX
from hansa.errors import ConfigError, TrustError, nearest
from hansa.privacy.renyi_filter import RELATIONS

ANY: Final = registry.ANY
STABLE: Final = "stable"
"""The entry of ``protocols`` and ``learners`` for every stable built-in one. It counts only under manual approval."""
HUB: Final = "hub"
_WITHOUT_LEARNER: Final = (
    "hansa.analytics",
    "hansa.driver.protocol",
    "hansa.fleet.protocols.analytics",
    "hansa.vertical",
)
"""The modules whose protocols can run without a learner."""
_WITHOUT_SERVER: Final = ("hansa.decentralized", "hansa.vertical")
"""The modules whose protocols can run without a server."""
PARTY: Final = re.compile(r"[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?")
"""The form of a member's name, which is that of a DNS label."""


def submitter_name(kind: str, name: str) -> str:
    """Return a submitter's name as policies spell it: bare for the kind ``submitter``, else ``kind/name``.

    >>> submitter_name("submitter", "ada"), submitter_name("operator", "ada")
    ('ada', 'operator/ada')
    """
    return name if kind == "submitter" else f"{kind}/{name}"


@final
@accepts_former_spellings
@dataclass(frozen=True)
class Policy:
    """The ``[policy]`` table of a node. A run must satisfy every setting.

    The defaults are those of release 0.3.0. The ``node.toml`` of a newer home has safer ones; see :mod:`.defaults`.

    Args:
        protocols, learners: the allowed protocols and learners, by registered name. Under manual approval, ``"stable"``
            stands for every stable built-in one.
        submitters: the allowed submitters, as :func:`submitter_name` spells them: ``"ada"``, or ``"operator/ada"`` for
            an operator.
        data: the names of the data bindings that runs may use.
        allowed_imports: the objects that a plan may import and call, such as a PyTorch model: ``"package.module:Name"``
            or ``"package.module:*"``. scikit-learn estimators need no entry, as their learner checks them.
        allowed_models: the pretrained models that a plan may load (``"hf:distilbert/distilbert-base-uncased"``), and
            the uploaded initial models that it may start from (``"sha256:..."`` or ``"sha256:*"``).
        aggregators: the machines that may run the server role: ``"hub"``, node names, and for a driver on its
            submitter's machine ``"coordinator/ada"`` or ``"coordinator/*"``.
        require_stages: stages that the aggregation must contain. A stage that the protocol never uses does not count.
        forbid_stages: stages that the aggregation must not contain.
        plan_digests: if not empty, only plans with these digests are allowed.
        min_parties: the minimum number of parties in an aggregate after dropouts, that is, the quorum of the cohort.
            In a fleet it counts the devices' reports.
        min_rows: for analytics queries, the minimum number of rows behind each value in an answer. Noise with an
            epsilon of at most 10 for one row, and a delta of at most ``max_delta``, also satisfies it.
        disclosure: the output checker's further rules.
        min_intersection: the minimum size of the PSI intersection that the parties train on, or whose size they learn.
        max_rounds: the maximum number of rounds in a run; 0 for no limit.
        max_deadline: the maximum round timeout, in seconds.
        max_epsilon: per dataset, the lifetime epsilon across all runs; ``"*"`` covers all other datasets. Only plans
            with a privacy budget may then use the dataset. For a fleet's population it bounds each run, since every
            device keeps its own lifetime total.
        max_delta: the maximum delta of a plan on such a dataset, and the delta at which its epsilon is computed. It also
            bounds the delta of noise that replaces ``min_rows``.
        check_every_delta: whether ``max_delta`` bounds the delta of all other plans too.
        epsilon_unit, epsilon_adjacency: the neighbouring relation of ``max_epsilon``. ``"auto"`` keeps that of the
            dataset's first run. A run under another relation is converted if that is sound, and otherwise refused.
        max_queries: per dataset, the lifetime limit on analytics queries; ``"*"`` covers all other datasets.
        max_rows_per_day: per dataset, the maximum number of rows that the party helps to predict in 24 hours; ``"*"``
            covers all other datasets. Prediction protocols may then use the dataset only if they count rows, as
            ``prediction_service`` does.
        approval: ``"manual"`` asks the party's operator to approve each run that the policy allows; ``"automatic"``
            does not.
        approvers: the users who must all approve each run, each name with its SSH public key line. If empty, the
            node's user decides alone.
        require_attestation: the attestation evidence that a hub must present before the node connects to it.
        require_witnesses: the witnesses that must cosign the hub's audit log checkpoint before the node does.
        lines: the table's line numbers in its file, for error messages.
        edition: the edition of the defaults with which its file was read; empty if it has no file.
        min_key_level: the minimum security level of Paillier and Okamoto-Uchiyama keys.
        min_quorum: the minimum quorum, as a fraction of the cohort.
        min_batch_size: the minimum number of rows in a training batch, including an epoch's last one.
        max_label_epsilon: per dataset, the maximum ``label_epsilon`` of each vertical run that uses labels; ``"*"``
            covers all other datasets.
        published_constructions_only: reject plans that can use a construction which is neither standard nor adapted.
        peers: if not empty, the only other nodes allowed in a secure sum or as direct peers, each name with its key
            fingerprint. The hub then cannot invent parties.
        trust_hub: whether ``max_epsilon`` credits noise that the hub could remove or omit. If false, distributed noise
            needs ``peers``, and central noise needs a server among them and cohorts that are not secret.
        release: ``"manual"`` makes the hub hold each run's result and metrics until this node's owner releases them.
        expressions: whether a plan may define a cohort, variables, a target or features. ``"none"`` refuses such a plan,
            ``"approved"`` asks the owner unless they have approved the same definitions for the dataset, and ``"any"``
            treats it like any other plan.
        per_site_output: whether a query's result may show this site's share on its own, as a table by site, a
            meta-analysis or a coefficient of the site does. Secure aggregation does not hide the site from such a result.
        share_reasons: whether a scorecard's predictions may name this node's own features as reason codes.
        rules: grants of datasets to submitters, with settings of their own. Among the rules for a run's submitter and
            dataset, the first that lists its protocol applies. Only without such rules do the other settings decide alone.
    """

    protocols: tuple[str, ...] = ()
    learners: tuple[str, ...] = ()
    submitters: tuple[str, ...] = ()
    data: tuple[str, ...] = ()
    allowed_imports: tuple[str, ...] = ()
    aggregators: tuple[str, ...] = (HUB,)
    require_stages: tuple[Annotated[Required, schema.Text(Required)], ...] = ()
    forbid_stages: tuple[str, ...] = ()
    plan_digests: tuple[str, ...] = ()
    min_parties: int = 2
    min_rows: int = 5
    min_intersection: int = 0
    max_rounds: int = 10_000
    max_deadline: float = 3600.0
    max_epsilon: Mapping[str, float] = field(default_factory=dict)
    max_delta: float = 1e-5
    max_queries: Mapping[str, int] = field(default_factory=dict)
    max_rows_per_day: Mapping[str, int] = field(default_factory=dict)
    approval: Literal["automatic", "manual"] = "manual"
    approvers: Mapping[str, str] = field(default_factory=dict)
    require_attestation: RequiredEvidence = field(default_factory=RequiredEvidence)
    require_witnesses: RequiredWitnesses = field(default_factory=RequiredWitnesses)
    epsilon_unit: Literal["auto", "client", "example"] = field(default="auto", kw_only=True)
    epsilon_adjacency: Literal["auto", "add/remove", "replace-one"] = field(default="auto", kw_only=True)
    lines: Lines = field(default=Lines("policy"), compare=False, repr=False, metadata={schema.ASIDE: True})
    edition: str = field(default="", kw_only=True, compare=False, repr=False, metadata={schema.ASIDE: True})
    min_key_level: KeyLevel = field(default="112-bit", kw_only=True)
    min_quorum: float = field(default=0.0, kw_only=True)
    min_batch_size: int = field(default=1, kw_only=True)
    max_label_epsilon: Mapping[str, float] = field(default_factory=dict, kw_only=True)
    published_constructions_only: bool = field(default=False, kw_only=True)
    peers: Mapping[str, str] = field(default_factory=dict, kw_only=True)
    trust_hub: bool = field(default=True, kw_only=True)
    rules: tuple[PolicyRule, ...] = field(default=(), kw_only=True)
    allowed_models: tuple[str, ...] = field(default=(), kw_only=True)
    disclosure: DisclosureRules = field(default=MIN_ROWS_ONLY, kw_only=True)
    check_every_delta: bool = field(default=False, kw_only=True)
    release: Literal["automatic", "manual"] = field(default="automatic", kw_only=True)
    expressions: Literal["none", "approved", "any"] = field(default="approved", kw_only=True)
    share_reasons: bool = field(default=False, kw_only=True)
    per_site_output: bool = field(default=False, kw_only=True)

    def __post_init__(self) -> None:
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

        for setting, limits in (("max_queries", self.max_queries), ("max_rows_per_day", self.max_rows_per_day)):
            for name, max_count in limits.items():
                if max_count < 0:
                    yield f"{setting} of {name!r} must be 0 or more, not {max_count}"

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

    def list_methods(self, setting: str) -> list[str]:
        """Return the standard names that ``protocols`` or ``learners`` allows, with :data:`STABLE` spelled out."""
        entries = getattr(self, setting)
        names = [name for name in entries if name != STABLE]
        if STABLE in entries and self.approval == "manual":
            names += list_stable(setting)
        return [registry.standard_name(setting, name) for name in names]

    def covers(self, data: str, submitter: str, protocol: str) -> bool:
        """Return whether the allowlists contain a run's dataset, submitter and protocol."""
        protocol = registry.standard_name("protocols", protocol)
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
    def plan_requirements(self) -> tuple[bool, bool]:
        """Whether every run needs published constructions, and whether it needs several parties in each aggregate."""
        return self.requires_published, all(variant.min_parties > 1 for variant in self.variants)

    @property
    def allowlist(self) -> tuple[str, ...]:
        """Every import and model that a plan may refer to."""
        return (*self.allowed_imports, *self.allowed_models)

    @property
    def shares_by_default(self) -> bool:
        """Whether the owner has agreed that a binding without ``share`` names the levels that its rows hold.

        An owner who approves a run sees those names first, and the file of a new node explains the setting. Neither is true
        of an older node that approves automatically.
        """
        return self.approval == "manual" or self.edition != "0.3"

    @property
    def output_checker(self) -> OutputChecker:
        """The checker that applies ``min_rows`` and ``disclosure`` to what a run sends."""
        return OutputChecker(
            self.min_rows, self.disclosure, min_parties=self.min_parties, allows_per_site_output=self.per_site_output
        )

    def limit_of(self, data: str) -> float | None:
        """Return the lifetime epsilon limit for the dataset ``data``, or None if there is none."""
        return self.max_epsilon.get(data, self.max_epsilon.get(ANY))

    @property
    def relations(self) -> list[Relation]:
        """The neighbouring relations that a budget may keep, the strongest first."""
        return [
            relation
            for relation in RELATIONS
            if self.epsilon_unit in ("auto", relation.unit) and self.epsilon_adjacency in ("auto", relation.adjacency)
        ]


@final
@accepts_former_spellings
@dataclass(frozen=True)
class HubPolicy:
    """The ``[policy]`` table of a hub: the code that submitted plans may make it import and call.

    Args:
        allowed_imports: the objects allowed in addition to Hansa's built-in components, as in :class:`Policy`. Plugins from other
            packages also need an entry, ``"package.module:Name"``, as their package declares it.
        allowed_models: the pretrained and uploaded models allowed, as in :class:`Policy`.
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

    It may list models too, as it had to before ``allowed_models`` existed.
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


def find_empty_allowlists(policy: Policy) -> list[str]:
    """Return the empty allowlists that need an entry before the policy can allow any run.

    >>> find_empty_allowlists(Policy(submitters=("ada",), data=("hearts",)))
    ['protocols', 'learners']

    A query has no learner, so this policy is complete:

    >>> find_empty_allowlists(Policy(submitters=("ada",), data=("hearts",), protocols=("analysis",)))
    []
    """
    empty_by_variant = []
    for variant in policy.variants:
        required = ["submitters", "data", "protocols"]
        if all(_always_has(protocol, _WITHOUT_LEARNER) for protocol in variant.protocols):
            required.append("learners")
        if all(_always_has(protocol, _WITHOUT_SERVER) for protocol in variant.protocols):
            required.append("aggregators")

        methods = {setting: variant.list_methods(setting) for setting in ("protocols", "learners")}
        empty_by_variant.append([name for name in required if not methods.get(name, getattr(variant, name))])

    # One complete variant is enough to allow a run, so the one that lacks least is reported.
    return min(empty_by_variant, key=len)


def _always_has(protocol: str, modules_without: tuple[str, ...]) -> bool:
    """Return whether every run of ``protocol`` has the part that the protocols in ``modules_without`` may lack.

    Nothing is known of ``"*"`` or of another package's protocol, since the node's own process imports no protocol.
    """
    import_path = ENTRIES["protocols"].get(registry.standard_name("protocols", protocol))
    return import_path is not None and not import_path.startswith(modules_without)


def describe_unbound(policy: Policy, bound: Collection[str]) -> Iterator[str]:
    """Yield a warning for each dataset that the policy names and the node does not bind.

    It is no error, because a consortium's nodes may share one policy. But a misspelt budget or rule protects nothing.
    """
    settings = ("data", "max_epsilon", "max_queries", "max_rows_per_day", "max_label_epsilon")
    datasets_by_setting = {setting: getattr(policy, setting) for setting in settings}
    for index, rule in enumerate(policy.rules):
        datasets_by_setting[f"rules[{index}].data"] = rule.data

    # A helper or a gateway binds nothing, and names a fleet's populations in the place of datasets.
    protocols = {protocol for variant in policy.variants for protocol in variant.protocols}
    if not bound and protocols & {"fleet", "fleet_statistics"}:
        return

    for setting, datasets in datasets_by_setting.items():
        for name in datasets:
            if name == ANY or name in bound:
                continue
            location = policy.lines.place(f"policy.{setting}")
            hint = nearest(name, bound) if bound else "it binds no dataset"
            yield f"{location}: [policy] {setting} has no effect for {name!r}, which this node does not bind; {hint}"


def abbreviate(text: str) -> str:
    """Quote a requested name for an error message, escaped and truncated."""
    return ascii(text if len(text) <= 80 else text[:77] + "...")
