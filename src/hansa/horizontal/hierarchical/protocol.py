"""HierFAVG: hierarchical federated averaging over clients, edge servers and a root server.

Each edge runs FedAvg with the clients of its region, and the server runs FedAvg with the edges. Edges can be nested. A
*leaf edge* has clients as its children, which form its *region*, and an *inner edge* has other edges. To its parent, an
edge looks like a client whose local training is some rounds of FedAvg.

Source: Liu, Zhang, Song and Letaief, "Client-Edge-Cloud Hierarchical Federated Learning", ICC 2020, arXiv:1905.06641.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Collection, Coroutine, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import Any, Final, Literal, NamedTuple, final

import numpy as np
from msgspec import structs

from hansa.aggregation import Contribution, mean
from hansa.aggregation.statistics.agreed_scaling import ScalingAgreement
from hansa.aggregation.statistics.exact_sum import is_noisy
from hansa.config import validation
from hansa.config.settings import coerce_fields
from hansa.core.capabilities import TRAINING_OPTIONS, ClientWeights, Requirements, get_stage_facts, list_run_notes
from hansa.core.frozen_tensors import FrozenTensors
from hansa.core.learner import Learner
from hansa.core.message import Message
from hansa.core.params import Params
from hansa.core.party import Party, Roster
from hansa.core.pipeline import Pipeline, stages
from hansa.core.privacy.threat_model import THE_SERVER, Harm, Leak, SiteOutput, ThreatModel, ThreatStatement
from hansa.core.protocol import NOTHING, Aggregation, Protocol, ProtocolFacts, Role, Withdraw, sent_by
from hansa.core.round_notes import Topic
from hansa.core.tensor import Array, Tensor
from hansa.core.terms import PartyShare, Terms
from hansa.core.update import Update
from hansa.errors import ConfigError, PlanError, QuorumNotReached
from hansa.horizontal.engine.algorithm import Algorithm, unwrap_mean
from hansa.horizontal.engine.client import TrainTask, answers_once, make_client_role, make_round_context
from hansa.horizontal.engine.early_stopping import Best, EarlyStopping
from hansa.horizontal.engine.evaluation import EvaluateTask, Evaluation, check_stop, make_best_model_getter
from hansa.horizontal.engine.round import RoundState, apply_step, gather
from hansa.horizontal.engine.secure_scores import can_sum_scores, list_score_summands
from hansa.horizontal.engine.server import serve
from hansa.horizontal.hierarchical.edge_tree import SERVER, EdgeTree, build_balanced_tree, build_named_tree
from hansa.horizontal.hierarchical.latency import add_latency_probing, assign_edges, describe_regions, gather_links
from hansa.horizontal.optimization.fedavg import FedAvg
from hansa.learners.evaluation.site_evaluation import SiteEvaluation

THREAT_MODEL: Final = ThreatModel(
    "Semi-honest parties. A leaf edge sees what the plan's aggregation reveals about its region: with ``secure_sum``,"
    " no individual update. The server and each inner edge see every child edge's model update, its clients' weight and"
    " their mean loss. The server also sees each evaluated client's metrics, the moments from which the clients' columns"
    " are standardized, and the round-trip times if they are measured."
    " A client sees the models that its edge sends.",
    statements=(
        ThreatStatement("Examples never leave their client.", when=lambda run: not run.runs_submitted_code),
        ThreatStatement(
            "DP noise protects a client's updates but not its region: epsilon compares runs with the same regions in"
            " which the client does or does not contribute."
        ),
    ),
    reveals=(
        SiteOutput("model updates", reader="the operator of a region's edge"),
        Leak(f"{THE_SERVER} sees the update of each edge below it", Harm.SITE, when=lambda run: run.is_exact),
    ),
)

_RESERVED_NAMES: Final = {SERVER, "client"}
_SMALLEST_REGION: Final = PartyShare(1.0, at_least=2)
"""The cohort of regions that the plan does not name, whose sizes may differ by one."""
_ASSIGNMENT: Final = "places"
"""The key of the server's state that holds the *assignment*: under latency-based grouping, the index of each client's edge
in ``EdgeTree.leaves``."""
_log = logging.getLogger(__name__)


@final
@dataclass(frozen=True, kw_only=True)
class Hierarchical(Protocol):
    """Hierarchical FedAvg: edge servers average their regions for some rounds, then the server averages the edges.

    An edge acts as a server to its children and as a client to its parent. The plan's aggregation runs at each leaf
    edge, so secure aggregation covers one region. Higher levels weight edges by the examples that they aggregated,
    or by the plan's cohorts if the aggregation adds DP noise.

    The parent of a leaf edge sees that region's update, so a region with a single client hides nothing. A robust
    aggregator compares the clients of one region, and its verdicts stay at the edge and appear in no report.

    For example, ``edges={"paris": (...), "lyon": (...), "oslo": (...), "france": ("paris", "lyon")}`` puts ``france``
    and ``oslo`` under the server. With ``edge_rounds=(2, 3)``, each server round has 2 rounds of ``france``, and each
    of those has 3 rounds of ``paris`` and ``lyon``. In a deployment, each edge is a role with its own name, which you
    place on a node under ``[deployment.roles]``.

    *Guarantees*: a single edge, or a chain of edges, is :class:`~hansa.horizontal.optimization.fedavg.FedAvg` with the
    leaf edge's number of rounds. If an edge fails or misses its quorum, the round loses only that edge's clients,
    provided that its parent still reaches ``edge_quorum``.

    *Differences from the paper*: an edge may sample a cohort, whereas all of the paper's clients train in every round, and
    edges may be nested. As in the paper, clients and edges are weighted by their numbers of examples.

    >>> protocol = Hierarchical(rounds=10, edges=3, cohort=5, edge_rounds=2)
    >>> protocol.regions([f"client-{i}" for i in range(18)])["edge-2"][:2]
    ['client-6', 'client-7']

    Args:
        rounds: the number of server rounds.
        edges: the number of edges, among which clients are split evenly in roster order; or a list with the fan-out of
            each level, from the server down; or a table of each edge's children (clients or edges) by name.
        cohort: the number of clients per round of a leaf edge; no region may be smaller. None uses all clients of the
            regions that the plan names, and otherwise as many as the smallest region has, but at least 2.
        edge_rounds: an edge's rounds per round of its parent; or a list with one value per level, from the server down.
        quorum: the minimum fraction of the cohort that must contribute to a leaf edge's round.
        edge_quorum: the minimum fraction of child edges that must contribute to a round of the server or an inner edge.
        deadline: the round timeout of a leaf edge, in seconds. A higher level waits for all the rounds below it, plus
            one ``deadline``.
        grouping: ``"order"`` assigns clients to leaf edges in roster order. ``"links"`` first measures the round-trip
            time between each leaf edge and each client, forms equally sized regions of nearby clients, and lists them
            in the run's record. The probes share one ``deadline``, so many clients need a long one.
        evaluation, stop: as in :class:`~hansa.horizontal.engine.server.Synchronous`, in server rounds.
    """

    rounds: int = 30
    edges: int | tuple[int, ...] | Mapping[str, tuple[str, ...]]
    cohort: int | None = None
    edge_rounds: int | tuple[int, ...] = 1
    quorum: float = 0.5
    edge_quorum: float = 0.5
    deadline: float = 600.0
    grouping: Literal["order", "links"] = "order"
    evaluation: Evaluation = field(default_factory=Evaluation)
    stop: EarlyStopping = field(default_factory=EarlyStopping)

    def __post_init__(self) -> None:
        coerce_fields(self)
        if self._fan_outs and self.cohort is None:
            object.__setattr__(self, "cohort", _SMALLEST_REGION)

        self._check_counts()
        self._check_topology()
        if self.evaluation.n_held_out:
            raise ConfigError(
                "Hierarchical: each edge samples from its whole region, so no party is held out;"
                " remove evaluation.held_out_clients or held_out_site"
            )

        # Building the FedAvg protocol of the server and of each edge validates the remaining settings.
        for name in (SERVER, *self.tree.depths):
            self.collecting(name, self._min_cohort)

    def resolve_share(self, share: PartyShare, parties: int) -> int:
        """Return the share of the smallest region, because all leaf edges have the same cohort size."""
        if self._fan_outs:
            n_regions = len(self.tree.leaves)
            sizes = {parties // n_regions, (parties + n_regions - 1) // n_regions}
        else:
            sizes = {len(names) for names in self.tree.regions.values()}

        if share.fraction == 1 and len(sizes) > 1 and share != _SMALLEST_REGION:
            raise ConfigError(
                f"Hierarchical: the regions have {min(sizes)} to {max(sizes)} parties, so no cohort is all of each;"
                " name each edge's parties in edges, and remove cohort"
            )
        return share.of(min(sizes))

    def _check_counts(self) -> None:
        """Check that every number in ``edges`` and ``edge_rounds`` is a positive integer."""
        for setting in ("edges", "edge_rounds"):
            value = getattr(self, setting)
            if isinstance(value, Mapping):
                continue

            # An empty tuple is validated as it is, so that it is rejected.
            numbers = value if isinstance(value, tuple) and value else (value,)
            for number in numbers:
                validation.count(f"Hierarchical.{setting}", number)

    def _check_topology(self) -> None:
        """Check that the edges form a tree, and that ``cohort``, ``grouping`` and ``edge_rounds`` fit it."""
        if isinstance(self.edges, Mapping) and (not self.edges or _RESERVED_NAMES & self.edges.keys()):
            raise ConfigError("Hierarchical: edges must name at least one edge, and none of them 'server' or 'client'")

        validation.choice("Hierarchical.grouping", self.grouping, ("order", "links"))
        if self._groups_by_latency and not self._fan_outs:
            raise ConfigError(
                "Hierarchical: grouping = 'links' conflicts with edges that name their parties; remove grouping"
            )

        depth = max(self.tree.depths.values())
        if isinstance(self.edge_rounds, tuple) and len(self.edge_rounds) != depth:
            raise ConfigError(f"Hierarchical: edge_rounds must have a number for each of the {depth} levels of edges")

    @property
    def _fan_outs(self) -> tuple[int, ...]:
        """The fan-out of each level; empty if the plan names the edges' children."""
        if isinstance(self.edges, Mapping):
            return ()
        return self.edges if isinstance(self.edges, tuple) else (self.edges,)

    @cached_property
    def tree(self) -> EdgeTree:
        """The tree of edge servers."""
        if isinstance(self.edges, Mapping):
            return build_named_tree(self.edges)
        return build_balanced_tree(self._fan_outs)

    @property
    def _min_cohort(self) -> int:
        """The smallest cohort of any leaf edge."""
        return self.cohort or min(len(names) for names in self.tree.regions.values())

    @property
    def leaf_means(self) -> tuple[int, int]:
        """The pair (updates per mean, means per server round), each the largest of any leaf edge.

        A leaf edge computes one mean of its cohort's updates in each of its rounds. The privacy statement uses the two
        numbers to bound the rounding error of secure aggregation.
        """
        updates_per_mean = self.cohort or max(map(len, self.tree.regions.values()))
        max_rounds = max(self._count_rounds(edge) for edge in self.tree.leaves)
        return updates_per_mean, max_rounds // self.rounds

    @property
    def _groups_by_latency(self) -> bool:
        return self.grouping == "links"

    def regions(self, clients: Sequence[str], places: Array | None = None) -> Mapping[str, Sequence[str]]:
        """Return the clients of each leaf edge in a run. ``tree.regions`` has only the clients that the plan names.

        Args:
            clients: all clients.
            places: the assignment under latency-based grouping: for each client, the index of its edge in
                ``tree.leaves``.

        Raises:
            ConfigError: a region is smaller than the cohort, or a client has no edge.
        """
        leaves = self.tree.leaves
        members: Mapping[str, Sequence[str]]
        if places is not None:
            members = {
                name: [clients[i] for i in np.flatnonzero(places == index).tolist()]
                for index, name in enumerate(leaves)
            }
        elif self._fan_outs:  # equal shares, in roster order
            bounds = [index * len(clients) // len(leaves) for index in range(len(leaves) + 1)]
            members = {
                name: [clients[i] for i in range(bounds[index], bounds[index + 1])] for index, name in enumerate(leaves)
            }
        else:  # the plan names the regions, which must hold exactly the run's clients
            members = self.tree.regions
            named = {name for names in members.values() for name in names}
            mismatched = sorted(named ^ set(clients))
            if mismatched:
                problem = "belongs to no edge" if mismatched[0] in clients else "takes no part in the run"
                raise ConfigError(f"Hierarchical.edges: the party {mismatched[0]!r} {problem}")

        for name, region in members.items():
            if len(region) < self._min_cohort:
                raise ConfigError(
                    f"Hierarchical: a cohort of {self._min_cohort} cannot be drawn from the {len(region)} parties of"
                    f" {name}; lower cohort, or take fewer edges"
                )

        return members

    def repeats(self, edge: str) -> int:
        """Return how many rounds an edge runs per round of its parent."""
        depth = self.tree.depths[edge]
        if isinstance(self.edge_rounds, tuple):
            return self.edge_rounds[depth - 1]
        return self.edge_rounds

    def collecting(self, name: str, members: int) -> FedAvg:
        """Build the FedAvg protocol with which the server or an edge collects its children's updates.

        Args:
            name: the server or an edge. An edge's ``rounds`` count over the whole run.
            members: the edge's number of children. They are its cohort, unless it is a leaf edge and the plan sets
                ``cohort``. It is ignored for the server.
        """
        if name == SERVER:
            return self._make_server_fedavg()

        is_leaf = name in self.tree.leaves
        return FedAvg(
            rounds=self._count_rounds(name),
            cohort=self.cohort if is_leaf and self.cohort is not None else members,
            quorum=self.quorum if is_leaf else self.edge_quorum,
            deadline=self._compute_timeout(name),
        )

    def _make_server_fedavg(self) -> FedAvg:
        """Build the FedAvg protocol that the server runs with the top level of edges."""
        return FedAvg(
            rounds=self.rounds,
            cohort=len(self.tree.below[SERVER]),
            quorum=self.edge_quorum,
            deadline=self._compute_timeout(SERVER),
            evaluation=self.evaluation,
            stop=self.stop,
        )

    def _count_rounds(self, name: str) -> int:
        """Return how many rounds the server or an edge runs in the whole run."""
        if name == SERVER:
            return self.rounds
        return self._count_rounds(self.tree.get_parent(name)) * self.repeats(name)

    def bind_region(self, aggregation: Aggregation[Any, Any], edge: str) -> Aggregation[Any, Any]:
        """Return ``aggregation`` bound to one leaf edge: without ``cohort``, its cohort is the whole region."""
        if self.cohort is not None or not isinstance(aggregation, Pipeline) or aggregation.terms is None:
            return aggregation

        terms = structs.replace(aggregation.terms, cohort=len(self.tree.regions[edge]))
        return replace(aggregation, terms=terms)

    def _compute_timeout(self, name: str) -> float:
        """Return the round timeout of the server or an edge, in seconds."""
        children = self.tree.below.get(name, ())
        child_timeouts = [self.repeats(edge) * self._compute_timeout(edge) for edge in children]
        return self.deadline + max(child_timeouts, default=0.0)

    def requirements(self) -> Requirements:
        return Requirements(weights=ClientWeights("examples"), data_options=(*TRAINING_OPTIONS, "test"))

    def shared_requirements(self) -> Sequence[Requirements]:
        return [self.evaluation.requirements()]

    @property
    def agrees_on_scaling(self) -> bool:
        return True

    def can_sum_securely(self, learner: Learner) -> bool:
        return True

    def terms(self) -> Terms:
        leaf_terms = [self.collecting(name, self._min_cohort).terms() for name in self.tree.leaves]
        longest = max(leaf_terms, key=lambda terms: terms.rounds or 0)

        # The sampling rate differs between regions, so privacy accounting must not assume amplification by sampling.
        return structs.replace(
            longest,
            timeout=self._compute_timeout(SERVER),
            sampling="other",
            min_parties=self._min_cohort * len(leaf_terms),
            setting="",
            reports=self.rounds,
        )

    def facts(self) -> ProtocolFacts:
        return ProtocolFacts(
            lowest_quorum=min(self.quorum, self.edge_quorum),
            cohort=self.cohort,
            leaf_means=self.leaf_means,
            evaluation=self.evaluation.facts(),
            stopping_metric=self.stop.metric if self.stop.ends else "",
        )

    def forecast(self, parties: int) -> str:
        """Describe the expected convergence or traffic with this many parties."""
        if not self._fan_outs:
            return ""
        sizes = sorted({len(region) for region in self.regions(Roster("client", parties)).values()})
        return f"the {len(self.tree.leaves)} edges of parties have {' or '.join(map(str, sizes))} each"

    def check(self, learner: Learner, metrics: Collection[str], tested: Callable[[], bool]) -> None:
        check_stop(self._make_server_fedavg(), learner, metrics, tested)

    def roles(self, learner: Learner, aggregation: Aggregation[Any, Any]) -> Mapping[str, Role]:
        central = self._make_server_fedavg()
        tree = self.tree
        algorithm = replace(central.algorithm(learner), nested=True)

        async def server(me: Party) -> Params:
            return await _run_server(self, central, algorithm, learner, aggregation, me)

        async def edge(me: Party) -> None:
            await _run_edge(self, learner, aggregation, me)

        def from_children(name: str) -> Mapping[type[Message], tuple[str, ...]]:
            """Return the messages that the server or an edge receives from the level below it."""
            if name in tree.leaves:
                return sent_by("client", kinds=(*aggregation.messages, Withdraw))
            return sent_by(*tree.below[name], kinds=(Contribution, Withdraw))

        agreement = ScalingAgreement(self, learner, aggregation)
        client = self._make_client_role(algorithm, agreement)

        # The runtime withdraws an absent client from the server's evaluation.
        server_receives = dict(from_children(SERVER))
        server_receives |= sent_by("client", kinds=(SiteEvaluation,))
        server_receives[Withdraw] = (*server_receives[Withdraw], "client")
        if can_sum_scores(aggregation):
            server_receives = {**sent_by("client", kinds=aggregation.messages), **server_receives}

        roles = {
            SERVER: Role(
                server,
                server_receives,
                starts=True,
                saves=RoundState,
                result=Params,
                saves_model=True,
                best=make_best_model_getter(central, learner),
                summands={"client": list_score_summands(aggregation)},
            )
        }
        for name in tree.depths:
            edge_receives = dict(from_children(name))
            edge_receives[TrainTask] = (tree.get_parent(name),)
            roles[name] = Role(edge, edge_receives, invitations=(TrainTask,), saves=RoundState)
        roles["client"] = client

        if self._groups_by_latency:
            roles = add_latency_probing(roles, SERVER, tree.leaves, "client")

        _require_no_further_roles(aggregation, roles, aggregator=tree.leaves[0])
        return agreement.extend_roles(roles)

    def _make_client_role(self, algorithm: Algorithm, agreement: ScalingAgreement) -> Role:
        """Return FedAvg's client role, except that it trains for a leaf edge and is evaluated by the server."""
        aggregation = agreement.aggregation

        def make_role(pipeline: Aggregation[Any, Any]) -> Role:
            return make_client_role(
                algorithm,
                agreement.learner,
                pipeline,
                comparison=self.evaluation.compare,
                pools_scores=self.evaluation.pool_scores,
                agreement=agreement,
                expects_sum=True,
            )

        role = make_role(aggregation)
        if self.cohort is None and aggregation.is_secure:
            # Each region is then a cohort of its own size, so its clients need a pipeline that is bound to that size.
            programs: dict[str, Callable[[Party], Coroutine[Any, Any, Any]]] = {}
            for edge, region in self.tree.regions.items():
                region_role = make_role(self.bind_region(aggregation, edge))
                programs |= dict.fromkeys(region, region_role.program)

            default_program = role.program
            role = replace(role, program=lambda me: programs.get(me.name, default_program)(me))

        leaf_edges = self.tree.leaves
        receives = {kind: (SERVER,) if kind is EvaluateTask else leaf_edges for kind in role.receives}
        if can_sum_scores(aggregation):
            receives |= sent_by(*leaf_edges, SERVER, kinds=aggregation.answers)
        return replace(role, receives=receives)


def _require_no_further_roles(aggregation: Aggregation[Any, Any], roles: Mapping[str, Role], aggregator: str) -> None:
    """Check that the aggregation, run by the leaf edge ``aggregator``, adds no roles or messages to ``roles``."""
    extended = aggregation.roles(roles, "client", aggregator)
    if extended.keys() != roles.keys():
        raise PlanError(["Hierarchical: this aggregation needs parties of its own, which edges lack; use secure_sum"])

    # An aggregation that adds nothing returns the very table that it was given. A new table with the same roles means that a
    # stage takes commands from an operator, and the only built-in stage that does is quarantine.
    has_quarantine = extended is not roles
    if has_quarantine:
        raise PlanError(
            ["Hierarchical: operators cannot inspect an edge's quarantine or release a party from it; use 'screen'"]
        )


async def _run_server(
    protocol: Hierarchical,
    central: FedAvg,
    algorithm: Algorithm,
    learner: Learner,
    aggregation: Aggregation[Any, Any],
    me: Party,
) -> Params:
    """Assign the clients to regions, then run the FedAvg protocol ``central`` with the top level of edges as its clients."""
    tree = protocol.tree
    clients = me.roster["client"]
    noisy = is_noisy(aggregation)
    for region in protocol.regions(clients).values():
        aggregation.admit(region)

    notes = list_run_notes(protocol, learner, stages(aggregation))
    if protocol.grouping == "links":
        # The assignment is server state, so the edges receive it with every task, and the checkpoint holds it.
        if me.saved is None:
            links = await gather_links(me, list(tree.leaves), len(clients), protocol.deadline)
            assignment = assign_edges(links)
            notes |= describe_regions(protocol.regions(clients, assignment), links)
        else:
            assignment = np.zeros(0, np.int64)  # a placeholder: a resumed run uses the state in its checkpoint

        algorithm = replace(
            algorithm, init_server_state=lambda _: {_ASSIGNMENT: assignment}, broadcast_state=(_ASSIGNMENT,)
        )

    try:
        return await serve(
            protocol=central,
            algorithm=algorithm,
            learner=learner,
            aggregation=mean(),
            me=me,
            clients=tree.below[SERVER],
            noisy=noisy,
            notes=notes,
            client_aggregation=aggregation,
            agreement=ScalingAgreement(protocol, learner, aggregation),
        )
    except QuorumNotReached as error:
        has_inner_edges = any(edge in tree.below for edge in tree.below[SERVER])
        if has_inner_edges:
            # `missing` lists only the server's own children, but the failure may lie further down. An inner edge withdraws
            # with its own error's text, so the message has the whole chain. None makes `is_caused_by` search the message.
            error.missing = None
        raise


def _weighs_by_cohort(aggregation: Aggregation[Any, Any]) -> bool:
    """Return whether a leaf edge reports the plan's cohort as its weight, instead of its contributors' weight.

    DP noise does not cover the number of contributors, which would also rescale the other regions. Explicit weights
    are kept: they occur only under local DP, whose replace-one adjacency does not hide who contributes.
    """
    explicit = any(get_stage_facts(stage).has_listed_weights for stage in stages(aggregation))
    return is_noisy(aggregation) and not explicit


async def _run_edge(protocol: Hierarchical, learner: Learner, aggregation: Aggregation[Any, Any], me: Party) -> None:
    """Run an edge's local rounds for one round of its parent, and contribute the resulting update."""
    parent, task = await me.recv(TrainTask, within=None)
    clients_answer_once = answers_once(learner, aggregation)
    edge = _make_edge(protocol, learner, aggregation, me, task)

    # An edge numbers its rounds through the whole run, so each round of its parent has a range of its own.
    repeats = protocol.repeats(me.name)
    last_round = task.round * repeats
    rounds = range(last_round - repeats + 1, last_round + 1)

    saved = me.saved if isinstance(me.saved, RoundState) else RoundState(0, task.params, {}, Best())
    is_repeated_invitation = saved.agreement == me.agreement and saved.round >= last_round
    if clients_answer_once and is_repeated_invitation:
        return  # the clients would not answer these rounds again

    # The model and the server state always come from the parent. The checkpoint supplies what only this edge knows: the state
    # of its aggregation's stages (`memory`), and the last round that counted each client (`counted`).
    state = structs.replace(saved, params=task.params, slots=task.shared)
    weights: list[float] = []
    scalars: dict[str, float] = {}

    # After a failure the edge withdraws, so that the parent neither waits nor mistakes it for a zero update.
    try:
        for round in rounds:
            outcome = await edge.run_round(state, round)
            if outcome is not None:
                state = outcome.state
                scalars = outcome.scalars
                weights.append(outcome.weight)
    except QuorumNotReached as error:
        # An inner edge's text is safe to forward: it names only edges, which are public in the plan.
        reason = error.what if edge.is_inner else type(error).__name__
        await me.send(parent, Withdraw(task.round, reason))
        return
    except Exception as error:
        await me.send(parent, Withdraw(task.round, type(error).__name__))
        raise

    await me.save(structs.replace(state, round=last_round, agreement=me.agreement))

    mean_weight = math.fsum(weights) / len(weights)
    update = Update(Tensor(state.params.flat - task.params.flat), mean_weight, scalars)
    await mean().contribute(me, parent, make_round_context(me, edge.algorithm, learner, task), update, NOTHING)


class _EdgeRound(NamedTuple):
    """The outcome of one of an edge's rounds.

    Args:
        state: the edge's state after the round.
        weight: the weight that the edge reports to its parent for this round.
        scalars: the mean training metrics of the contributors.
    """

    state: RoundState
    weight: float
    scalars: dict[str, float]


@final
@dataclass(frozen=True, kw_only=True)
class _Edge:
    """An edge in its role as the FedAvg server of its ``children``, which are edges if it ``is_inner``."""

    me: Party
    is_inner: bool
    children: Sequence[str]
    fedavg: FedAvg
    algorithm: Algorithm
    learner: Learner
    aggregation: Aggregation[Any, Any]

    async def run_round(self, state: RoundState, round: int) -> _EdgeRound | None:
        """Run one round with the children; return None if it yields no aggregate."""
        gathered = await gather(
            protocol=self.fedavg,
            algorithm=self.algorithm,
            learner=self.learner,
            aggregation=self.aggregation,
            me=self.me,
            clients=self.children,
            state=state,
            round=round,
            secret=False,
        )
        if gathered is None:
            return None

        collected, _, _ = gathered
        state = apply_step(
            self.algorithm,
            confirmed=self.aggregation.is_stateful,
            state=state,
            collected=collected,
            round=round,
            population=len(self.children),
            server=self.me.name,
            frozen=FrozenTensors() if self.is_inner else FrozenTensors.of(self.learner),
        )
        for topic in (Topic.ROUNDING, Topic.CLIPPING):
            if topic in collected.notes:  # only the server writes to the run's record
                _log.warning("%s, round %d: %s", self.me.name, round, collected.notes[topic])

        aggregate = unwrap_mean(collected)
        weight = aggregate.weight
        if _weighs_by_cohort(self.aggregation):
            weight = self.fedavg.terms().target_contributions(self.children)
        return _EdgeRound(state, weight, dict(aggregate.scalars))


def _make_edge(
    protocol: Hierarchical, learner: Learner, aggregation: Aggregation[Any, Any], me: Party, task: TrainTask
) -> _Edge:
    """Set up the edge ``me`` for its parent's ``task``. Only a leaf edge uses the plan's ``aggregation``."""
    is_inner = me.name in protocol.tree.below
    if is_inner:
        children = protocol.tree.below[me.name]
        aggregation = mean()
    else:
        stored = task.shared.get(_ASSIGNMENT)
        assignment = None if stored is None else stored.array
        children = protocol.regions(me.roster["client"], assignment)[me.name]
        aggregation = protocol.bind_region(aggregation, me.name)

    # An inner edge passes the server's state, which holds the assignment, on to the edges below it.
    forwarded_state = tuple(task.shared) if is_inner else ()
    fedavg = protocol.collecting(me.name, len(children))
    algorithm = replace(fedavg.algorithm(learner), broadcast_state=forwarded_state)

    return _Edge(
        me=me,
        is_inner=is_inner,
        children=children,
        fedavg=fedavg,
        algorithm=algorithm,
        learner=learner,
        aggregation=aggregation,
    )
