"""Node policy: the runs that a party's owner allows. No other party's settings can relax it.

The policy is the ``[policy]`` table of ``node.toml``. It is a default-deny allowlist: an empty or missing list allows
nothing, and ``"*"`` allows everything. An empty policy therefore rejects every run, and a protocol added in a new
Hansa release is rejected until it is listed.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from math import isfinite
from typing import Annotated, Final, Literal, NoReturn, final

from hansa.config import registry, schema
from hansa.config.aliases import accepts_former_spellings
from hansa.config.toml import Lines
from hansa.core.initial_model import SCHEME
from hansa.core.privacy.claim import format_scope
from hansa.core.privacy.construction import KeyLevel
from hansa.core.privacy.relation import Relation, count_steps
from hansa.core.terms import UNCOUNTED
from hansa.crypto.primitives.ssh_signature import read_key
from hansa.deployment.audit_log.witness_quorum import RequiredWitnesses
from hansa.deployment.machine import policy_floors as floors
from hansa.deployment.machine.attestation import RequiredEvidence
from hansa.deployment.wire.plan_summary import Answered, PlanSummary, StageSummary, summary_of
from hansa.errors import ConfigError, PolicyRefused, TrustError
from hansa.plan import Plan
from hansa.privacy.renyi_filter import RELATIONS, Expense, compose_deltas, find_relation, lifetime, list_charges

ANY: Final = registry.ANY
HUB: Final = "hub"
PARTY: Final = re.compile(r"[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?")


@final
@dataclass(frozen=True)
class Required:
    """A stage that the aggregation must contain, with bounds on its settings.

    Args:
        stage: its registered name, such as ``"clip"``.
        least, most: inclusive lower and upper bounds by setting name, such as ``most = { bound = 10.0 }``.
    """

    stage: str
    least: Mapping[str, float] = field(default_factory=dict)
    most: Mapping[str, float] = field(default_factory=dict)


def submitter_name(kind: str, name: str) -> str:
    """Return a submitter's name as policies spell it: bare for the kind ``submitter``, else ``kind/name``.

    >>> submitter_name("submitter", "ada"), submitter_name("operator", "ada")
    ('ada', 'operator/ada')
    """
    return name if kind == "submitter" else f"{kind}/{name}"


@final
@dataclass(frozen=True)
class RunRequest:
    """The hub's request that a party take part in a run. The plan is sent separately.

    Args:
        run: the run ID.
        digest: the plan's digest, as the submitter sent it.
        submitter: the submitter's name, as :func:`submitter_name` returns it.
        data: the name of the requested dataset.
        parties: the names of the data owners.
        server: the machine that runs the server role: ``"hub"`` or a party's name; empty if the protocol has no server.
    """

    run: str
    digest: str
    submitter: str
    data: str
    parties: tuple[str, ...]
    server: str = HUB


@final
@accepts_former_spellings
@dataclass(frozen=True)
class Policy:
    """The ``[policy]`` table of a node. A run must satisfy every setting.

    Args:
        protocols, learners: the allowed protocols and learners, by registered name.
        submitters: the allowed submitters, as :func:`submitter_name` spells them: ``"ada"``, or ``"operator/ada"`` for
            an operator.
        data: the names of the data bindings that runs may use.
        code: the objects that a plan may import and call, such as a PyTorch model (``"package.module:Name"`` or
            ``"package.module:*"``); the pretrained models that it may load
            (``"hf:distilbert/distilbert-base-uncased"``); and the uploaded initial models that it may start from
            (``"sha256:..."`` or ``"sha256:*"``). scikit-learn estimators need no entry, as their learner checks them.
        servers: the machines that may run the server role: ``"hub"``, or party names.
        require: stages that the aggregation must contain. A stage that the protocol never uses does not count.
        forbid: stages that the aggregation must not contain.
        digests: if not empty, only plans with these digests are allowed.
        min_parties: the minimum number of parties in an aggregate after dropouts, that is, the quorum of the cohort.
        min_rows: for analytics queries, the minimum number of rows behind each value in an answer. Row-level noise
            with an epsilon of at most 10 also satisfies it.
        min_intersection: the minimum size of the PSI intersection that the parties train on, or whose size they learn.
        max_rounds: the maximum number of rounds in a run; 0 for no limit.
        max_deadline: the maximum round timeout, in seconds.
        max_epsilon: per dataset, the lifetime epsilon across all runs; ``"*"`` covers all other datasets. Only plans
            with a privacy budget may then use the dataset.
        max_delta: the maximum delta of a plan on such a dataset, and the delta at which its epsilon is computed.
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
        min_key_level: the minimum security level of Paillier and Okamoto-Uchiyama keys.
        min_quorum: the minimum quorum, as a fraction of the cohort.
        min_batch_size: the minimum number of rows in a training batch, including an epoch's last one.
        max_label_epsilon: per dataset, the maximum ``label_epsilon`` of each vertical run that uses labels; ``"*"``
            covers all other datasets.
        published_only: reject plans that can use a construction which is neither standard nor adapted.
        peers: if not empty, the only other nodes allowed in a secure sum or as direct peers, each name with its key
            fingerprint. The hub then cannot invent parties.
        trust_hub: whether ``max_epsilon`` credits noise that the hub could remove or omit. If false, distributed noise
            needs ``peers``, and central noise needs a server among them and cohorts that are not secret.
    """

    protocols: tuple[str, ...] = ()
    learners: tuple[str, ...] = ()
    submitters: tuple[str, ...] = ()
    data: tuple[str, ...] = ()
    code: tuple[str, ...] = ()
    servers: tuple[str, ...] = (HUB,)
    require: tuple[Annotated[Required, schema.Text(Required)], ...] = ()
    forbid: tuple[str, ...] = ()
    digests: tuple[str, ...] = ()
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
    min_key_level: KeyLevel = field(default="112-bit", kw_only=True)
    min_quorum: float = field(default=0.0, kw_only=True)
    min_batch_size: int = field(default=1, kw_only=True)
    max_label_epsilon: Mapping[str, float] = field(default_factory=dict, kw_only=True)
    published_only: bool = field(default=False, kw_only=True)
    peers: Mapping[str, str] = field(default_factory=dict, kw_only=True)
    trust_hub: bool = field(default=True, kw_only=True)

    def __post_init__(self) -> None:
        errors = [
            f"digests contains {digest!r}, but a plan digest is 64 hexadecimal digits"
            for digest in self.digests
            if not re.fullmatch(r"[0-9a-f]{64}", digest)
        ]
        for setting, names in (("submitters", self.submitters), ("servers", self.servers)):
            errors += [
                f"{setting} contains {name!r}, which is not a valid name; use lower-case letters, digits and '-'"
                for name in names
                if name != ANY
                and not PARTY.fullmatch(name.removeprefix("operator/") if setting == "submitters" else name)
            ]
        errors += _validate_code(self.code)
        errors += _validate_approvers(self.approvers, self.approval)
        errors += floors.validate_floors(self)
        if self.min_parties < 1:
            errors.append(f"min_parties must be at least 1, not {self.min_parties}")
        if self.max_rounds < 0:
            errors.append(f"max_rounds must be 0 (no limit) or more, not {self.max_rounds}")
        if not (isfinite(self.max_deadline) and self.max_deadline > 0):
            errors.append(f"max_deadline must be a finite number above 0, not {self.max_deadline:g}")
        errors += [
            f"max_epsilon of {name!r} must be a positive number, not {limit:g}"
            for name, limit in self.max_epsilon.items()
            if not (isfinite(limit) and limit > 0)
        ]
        errors += [
            f"{setting} of {name!r} must be 0 or more, not {max_count}"
            for setting, limits in (("max_queries", self.max_queries), ("max_rows_per_day", self.max_rows_per_day))
            for name, max_count in limits.items()
            if max_count < 0
        ]
        if not 0 < self.max_delta < 1:
            errors.append(f"max_delta must be between 0 and 1, not {self.max_delta:g}")
        if errors:
            raise ConfigError("\n".join(errors))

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
@dataclass(frozen=True)
class HubPolicy:
    """The ``[policy]`` table of a hub: the code that submitted plans may make it import and call.

    Args:
        code: the objects allowed in addition to Hansa's built-in components, as in :class:`Policy`. Plugins from other
            packages also need an entry, ``"package.module:Name"``, as their package declares it.
        lines: the table's line numbers in its file, for error messages.
    """

    code: tuple[str, ...] = ()
    lines: Lines = field(default=Lines("policy"), compare=False, repr=False, metadata={schema.ASIDE: True})

    def __post_init__(self) -> None:
        if errors := _validate_code(self.code):
            raise ConfigError("\n".join(errors))

    def require_listed(self, code: Collection[str]) -> None:
        """Check that the hub may run a role of a plan that refers to these objects.

        Raises:
            ConfigError: an object is not in the allowlist.
        """
        for name in code:
            if not registry.is_listed(name, self.code):
                raise ConfigError(
                    f"{self.lines.place('policy.code')}: [policy] code does not allow {_short(name)} at the hub: let a node "
                    f"that allows it run the server (--server NODE), or ask the hub's operator to list it"
                )


def _validate_approvers(approvers: Mapping[str, str], approval: str) -> list[str]:
    """Return an error message for each problem in the ``approvers`` setting."""
    errors, keys = [], set()
    for name, line in approvers.items():
        if not PARTY.fullmatch(name):
            errors.append(f"approvers contains the invalid name {name!a}; use lower-case letters, digits and '-'")
        try:
            keys.add(read_key(line))
        except TrustError as error:
            errors.append(f"approvers: the key of {name!a}: {error}")
    if approvers and not errors and len(keys) < max(2, len(approvers)):
        errors.append("approvers needs at least two users, each with a distinct key")
    if approvers and approval != "manual":
        errors.append('approvers requires approval = "manual"')
    return errors


def _validate_code(code: Collection[str]) -> list[str]:
    """Return an error message for each malformed entry in the ``code`` setting."""
    return [
        f"code contains the invalid entry {name!r}; write package.module:Name or package.module:*, or hf:NAME "
        "for a pretrained model"
        for name in code
        if name != ANY
        and not re.fullmatch(
            rf"[A-Za-z_][\w.]*:(\*|[A-Za-z_]\w*)|{registry.PRETRAINED}[^*\s]+|{SCHEME}[0-9a-f]{{64}}", name, re.ASCII
        )
    ]


def check(policy: Policy, plan: Plan | PlanSummary, request: RunRequest) -> None:
    """Check a run against the policy.

    Args:
        policy: the party's policy.
        plan: the plan as the party itself parsed it, or its summary from another of the party's processes.
        request: the hub's request.

    Raises:
        PolicyRefused: the run is not allowed. The message cites the policy line and is sent to the submitter, so it
            shows the requested value but not the lists that may concern others (submitters, data, code, servers,
            digests).

    >>> from hansa import FedAvg
    >>> from hansa.learners import Softmax
    >>> plan = Plan(FedAvg(rounds=5, cohort=4), Softmax())
    >>> check(Policy(), plan, RunRequest("r1", plan.digest, "ada", "hearts", ("a", "b", "c", "d")))
    Traceback (most recent call last):
    hansa.errors.PolicyRefused: policy: [policy] protocols allows nothing, so it does not allow fedavg
    """
    plan = summary_of(plan) if isinstance(plan, Plan) else plan
    digests = (plan.digest, *plan.former_digests)
    if request.digest not in digests:
        raise PolicyRefused(
            f"plan digest mismatch: the plan has {plan.digest[:16]}, but the request is for "
            f"{_short(request.digest[:16])}. The plan changed in transit; submit it again."
        )
    protocol = registry.standard_name("protocols", plan.protocol)
    _require_listed(policy, "protocols", _standard_names("protocols", policy.protocols), protocol, show_list=True)
    for learner in filter(None, (plan.learner, *plan.own_learners)):
        _require_listed(policy, "learners", policy.learners, learner, show_list=True)
    _require_listed(policy, "submitters", policy.submitters, request.submitter)
    _require_listed(policy, "data", policy.data, request.data)
    if policy.digests and not any(digest in policy.digests for digest in digests):
        _refuse(policy, "digests", f"does not list this plan's digest {plan.digest[:16]}")
    for code in plan.code:
        if not registry.is_listed(code, policy.code):
            _require_listed(policy, "code", policy.code, code)
    if plan.served:
        _require_listed(policy, "servers", policy.servers, request.server)
    elif request.server:
        raise PolicyRefused(
            f"{protocol} has no server, but the request names {_short(request.server)}; submit it again"
        )
    _check_stages(policy, plan)
    _check_sizes(policy, plan, request)
    for setting, reason in floors.find_violations(policy, plan, request.data, len(request.parties)):
        _refuse(policy, setting, reason)
    check_privacy(policy, plan, request.data)
    distrusts = plan.expense is not None and not policy.trust_hub and policy.limit_of(request.data) is not None
    if distrusts and (reason := floors.find_trust_in_hub(policy, plan, request.server == HUB)):
        _refuse(policy, "trust_hub", f"= false does not let max_epsilon count {reason}")


def check_local_data(policy: Policy, plan: PlanSummary, data: str, rows: int | None, labelled: bool) -> None:
    """Raise ``PolicyRefused`` if a floor that depends on the rows of the dataset ``data`` is violated."""
    for setting, reason in floors.find_data_violations(policy, plan, data, rows, labelled):
        _refuse(policy, setting, reason)


def check_lazy_batches(policy: Policy, plan: PlanSummary, smallest_batch: int | None) -> None:
    """Raise ``PolicyRefused`` if lazy data may give smaller batches than ``min_batch_size``."""
    if reason := floors.find_lazy_violation(policy, plan, smallest_batch):
        _refuse(policy, "min_batch_size", reason)


def check_peers(policy: Policy, fingerprints: Mapping[str, str]) -> None:
    """Check the other machines of a run, by name with their key fingerprints, against ``peers``.

    Raises:
        PolicyRefused: a machine is not listed, or presents another key.
    """
    if reason := floors.find_unlisted_peer(policy, fingerprints):
        _refuse(policy, "peers", reason)


def check_privacy(policy: Policy, plan: PlanSummary, data: str, spent: Sequence[tuple[Expense, int]] = ()) -> None:
    """Check that a run stays within its dataset's lifetime privacy budget.

    Args:
        policy: the party's policy.
        plan: the plan's summary.
        data: the name of the requested dataset.
        spent: the privacy loss of each other run on the dataset, with the number of answers it got or may still get.

    Raises:
        PolicyRefused: the run is not allowed; the message cites the policy line.
    """
    limit = policy.limit_of(data)
    if limit is None:
        return
    if plan.expense is None:
        _refuse(policy, "max_epsilon", f"= {limit:g} requires a privacy budget; add a [privacy] table to the plan")
    run = (plan.expense, plan.expense.answers)
    relation = _require_relation(policy, spent, run)
    delta = plan.expense.delta if plan.expense.divergences else compose_deltas([run], policy.max_delta, relation)
    if delta > policy.max_delta:
        converted = "" if delta == plan.expense.delta else f", which the plan has under {relation.adjacency} adjacency"
        _refuse(policy, "max_delta", f"= {policy.max_delta:g} does not allow a delta of {delta:g}{converted}")
    if (total := lifetime([*spent, run], policy.max_delta, relation=relation)) > limit:
        spent_epsilon = lifetime(spent, policy.max_delta, relation=relation)
        detail = f", of which other runs on this dataset account for {spent_epsilon:.3g}" if spent_epsilon else ""
        scope = format_scope(compose_deltas([*spent, run], policy.max_delta, relation), *relation)
        _refuse(policy, "max_epsilon", f"= {limit:g} does not allow an epsilon of {total:.3g}{detail} ({scope})")


def _require_relation(policy: Policy, spent: Sequence[tuple[Expense, int]], run: tuple[Expense, int]) -> Relation:
    """Return the relation of a dataset's budget, after checking that the run has a guarantee under it."""
    charged, offered = list_charges(spent), run[0].relation
    relation = find_relation(charged or [run], policy.relations)
    if relation is None or not count_steps(offered, relation):
        kept, common = relation or policy.relations[-1], find_relation([*charged, run]) or RELATIONS[-1]
        cause = (
            "earlier runs on this dataset have no such guarantee; the node's owner can"
            if charged and relation is None
            else f"the plan's guarantee ({offered}) does not imply one; change the plan, or ask the node's owner to"
        )
        remedy = f'set epsilon_unit = "{common.unit}" and epsilon_adjacency = "{common.adjacency}"'
        _refuse(policy, "max_epsilon", f"is a budget for one relation ({kept}), but {cause} {remedy}")
    return relation


def check_question(
    policy: Policy, plan: PlanSummary, data: str, run: str, parties: Collection[str],
    answered: Sequence[tuple[str, Answered]], *, target: str = "",
) -> None:  # fmt: skip
    """Check an analytics query against the query limit, and against differencing attacks.

    Answers over different sets of parties can be added and subtracted to isolate a group of parties that belong to
    exactly the same sets. Every such group must therefore have at least ``min_parties`` members. Queries that share a
    column count as the same query, since a histogram with different bin edges reveals the same data. If an answer may
    omit dropouts, or this party does not know all participants, the sets are unknown and the query is answered once.

    Args:
        policy: the party's policy.
        plan: the plan's summary.
        data: the name of the requested dataset.
        run: the run ID.
        parties: the queried parties.
        answered: earlier queries on the dataset, each with its run ID; may include earlier attempts at this run.
        target: the dataset's target column, which a query may also call ``target``.

    Raises:
        PolicyRefused: the query is not allowed; the message cites the policy line.
    """
    if not plan.question:
        return
    min_parties, max_queries = policy.min_parties, policy.max_queries.get(data, policy.max_queries.get(ANY))
    if max_queries is not None and len({query_run for query_run, _ in answered} - {run}) >= max_queries:
        _refuse(policy, "max_queries", f"= {max_queries} allows no more queries on this dataset")
    # Retrying this run with the same parties reveals the same sums, so it is not a repeat.
    repeats = [
        query for query_run, query in answered
        if query.question == plan.question and not (query_run == run and {*query.parties} == {*parties})
    ]  # fmt: skip
    if min_parties < 2:
        return
    if repeats and (plan.terms.quorum < 1 or not all(query.whole for query in repeats)):
        _refuse(
            policy, "min_parties",
            f"= {min_parties} does not allow repeating this query, because the parties in each answer are not all "
            "known; only a query first run with quorum = 1 and secure_sum can be repeated",
        )  # fmt: skip
    overlapping = [query.parties for _, query in answered if query.overlaps(plan, target)]
    if overlapping and (group_size := floors.min_isolated_group([parties, *overlapping])) < min_parties:
        _refuse(
            policy, "min_parties",
            f"= {min_parties} does not allow repeating this query: different parties answered a query on the same "
            f"columns, and differencing the answers would reveal the sum over {group_size} of them; query the "
            "same parties",
        )  # fmt: skip


def importable(policy: Policy) -> tuple[str, ...]:
    """Return what a plan may import on a node: the allowlisted code, and the registered components of installed packages."""
    return (*policy.code, *registry.installed())


def _standard_names(group: str, names: Sequence[str]) -> list[str]:
    """Return the standard spellings, so that a policy in either spelling matches a plan in either."""
    return [registry.standard_name(group, name) for name in names]


def _check_stages(policy: Policy, plan: PlanSummary) -> None:
    names, forbidden = (
        _standard_names("stages", [stage.name for stage in plan.stages]),
        _standard_names("stages", policy.forbid),
    )
    protocol = registry.standard_name("protocols", plan.protocol)
    for name in (*names, *(plan.safeguards.nested_stages if plan.safeguards else ())):
        if name in forbidden:
            _refuse(policy, "forbid", f"= {_quoted(forbidden)} does not allow the stage {name}")
    for requirement in policy.require:
        required = registry.standard_name("stages", requirement.stage)
        if not plan.stages:
            _refuse(policy, "require", f"requires the stage {required}, but {protocol} uses no aggregation")
        reasons = [
            _violated_bound(stage, requirement)
            for stage, name in zip(plan.stages, names, strict=True)
            if name == required
        ]
        if not reasons:
            _refuse(policy, "require", f"requires the stage {required}, which the plan's aggregation lacks")
        if all(reasons):
            _refuse(policy, "require", f"requires the stage {required} with {reasons[0]}")


def _violated_bound(stage: StageSummary, requirement: Required) -> str:
    """Describe the first bound that a stage's settings violate; "" if there is none."""
    for name, bound in requirement.least.items():
        value = stage.numbers.get(name)
        if value is None or not value >= bound:
            return f"{name} of at least {bound:g}, not {value}"
    for name, bound in requirement.most.items():
        value = stage.numbers.get(name)
        if value is None or not value <= bound:
            return f"{name} of at most {bound:g}, not {value}"
    return ""


def _check_sizes(policy: Policy, plan: PlanSummary, request: RunRequest) -> None:
    terms = plan.terms
    if plan.expense is not None and len(request.parties) < terms.needs:
        raise PolicyRefused(
            f"the plan's privacy budget assumes {terms.needs} parties with data, but the run has {len(request.parties)}"
        )
    min_aggregate, rounds, wait = terms.fewest(frozenset(request.parties)), terms.rounds, terms.wait
    if plan.group_size == 1 < policy.min_parties:
        _refuse(
            policy,
            "min_parties",
            f"= {policy.min_parties} does not allow a plan that reveals each party's individual result; see "
            "`hansa explain`",
        )
    if plan.group_size is not None and plan.group_size < policy.min_parties:
        _refuse(
            policy,
            "min_parties",
            f"= {policy.min_parties} does not allow groups of {plan.group_size}, whose sums the aggregator sees",
        )
    if min_aggregate < policy.min_parties:
        _refuse(
            policy,
            "min_parties",
            f"= {policy.min_parties} does not allow an aggregate of {min_aggregate}; raise the cohort or the quorum",
        )
    if plan.rests_on is not None and plan.rests_on < policy.min_rows:
        _refuse(
            policy,
            "min_rows",
            f"= {policy.min_rows} does not allow statistics computed from {plan.rests_on} rows; raise the "
            "protocol's min_rows, or set row_noise with an epsilon of at most 10. A survival or Cox query also needs "
            "a grid, and no robust errors",
        )
    if terms.common is not None and terms.common < policy.min_intersection:
        _refuse(
            policy,
            "min_intersection",
            f"= {policy.min_intersection} does not allow an intersection of {terms.common} rows; raise "
            "min_intersection in the plan's PSI settings",
        )
    if policy.max_rounds and (rounds is None or not rounds <= policy.max_rounds):
        _refuse(policy, "max_rounds", f"= {policy.max_rounds} does not allow {_or_unlimited(rounds)} rounds")
    max_rows = policy.max_rows_per_day.get(request.data, policy.max_rows_per_day.get(ANY))
    if max_rows is not None and terms.rows_a_day is not None and terms.rows_a_day > max_rows:
        requested = f"predictions for {terms.rows_a_day} rows in 24 hours"
        if terms.rows_a_day == UNCOUNTED:
            requested = f"{plan.protocol}, which does not count rows; use prediction_service"
        _refuse(policy, "max_rows_per_day", f"= {max_rows} does not allow {requested}")
    if wait is None or not wait <= policy.max_deadline:
        _refuse(
            policy,
            "max_deadline",
            f"= {policy.max_deadline:g} does not allow a deadline of {_or_unlimited(wait)} seconds",
        )


def find_empty_allowlists(policy: Policy) -> list[str]:
    """Return the empty allowlists that need an entry before the policy can allow any run.

    >>> find_empty_allowlists(Policy(submitters=("ada",), data=("hearts",)))
    ['protocols', 'learners']
    """
    lists = {
        "submitters": policy.submitters, "data": policy.data, "protocols": policy.protocols,
        "learners": policy.learners, "servers": policy.servers,
    }  # fmt: skip
    return [name for name, allowed in lists.items() if not allowed]


def _or_unlimited(value: float | None) -> str:
    return "an unlimited number of" if value is None else f"{value:g}"


def _quoted(values: Sequence[str]) -> str:
    return "[" + ", ".join(f'"{value}"' for value in values) + "]"


def _require_listed(
    policy: Policy, setting: str, allowed: Sequence[str], requested: str, show_list: bool = False
) -> None:
    if requested in allowed or ANY in allowed:
        return
    description = requested if show_list else _short(requested)
    if not allowed:
        _refuse(policy, setting, f"allows nothing, so it does not allow {description}")
    _refuse(policy, setting, f"{'= ' + _quoted(allowed) + ' ' if show_list else ''}does not allow {description}")


def _short(text: str) -> str:
    return ascii(text if len(text) <= 80 else text[:77] + "...")


def _refuse(policy: Policy, setting: str, reason: str) -> NoReturn:
    raise PolicyRefused(f"{policy.lines.place(f'policy.{setting}')}: [policy] {setting} {reason}")
