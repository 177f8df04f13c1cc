"""The protocol whose server side is an unchanged Flower ``ServerApp``.

The app runs in a process of its own, behind the grid of :mod:`hansa.client.driver.flower`. If it may see each reply, its
messages are relayed whole. Otherwise each of its rounds becomes a driver's call of ``train`` or ``evaluate``.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, fields
from functools import partial
from typing import Any, Final, Literal, final

from msgspec.structs import replace

from hansa.client.driver.flower import server as server_process
from hansa.client.flower_app import is_script
from hansa.config import validation
from hansa.core.learner import Learner
from hansa.core.model.roles import TensorRole
from hansa.core.params import Params
from hansa.core.party import Party
from hansa.core.privacy.threat_model import Harm, Leak, ThreatModel, ThreatStatement
from hansa.core.protocol import Aggregation, Role
from hansa.core.round_notes import RoundNote
from hansa.core.tensor import Array
from hansa.core.terms import Terms
from hansa.driver import coordinator
from hansa.driver.base import DriverProtocol, check_reference, make_roles
from hansa.driver.calls import evaluation, training
from hansa.driver.coordinator import Coordinator
from hansa.driver.flower_relay import make_relay_roles, relay
from hansa.driver.limits import Limits
from hansa.driver.metric_sums import TOTAL, bind_to_call, collect_metrics, collect_names
from hansa.driver.runners import ProcessRunner, find_bundled_code
from hansa.errors import ConfigError, QuorumNotReached
from hansa.learners.flower.learner import Flower
from hansa.learners.flower.signature import pack_arrays, unpack_arrays
from hansa.learners.metrics import WITHHELD, values

THREAT_MODEL: Final = ThreatModel(
    extends="hansa.driver.base",
    statements=(
        ThreatStatement(
            'With ``visibility = "replies"``, a ``ClientApp`` replies whatever its code says, and no output checker'
            " can read that.",
            when=lambda run: run.component.visibility == "replies",
        ),
        ThreatStatement(
            "Its owner must trust that code, and Hansa claims no privacy, even if the app uses Flower's own SecAgg+"
            " or DP."
        ),
        ThreatStatement(
            "Under a secure sum, the app gets either the weighted mean or the plain total of each metric, and the"
            " parties hold it to that choice for the whole run.",
            when=lambda run: run.component.visibility == "sums",
        ),
    ),
    reveals=(
        Leak(
            "the submitter's ServerApp can read whatever each site's ClientApp replies, even whole records",
            Harm.RECORDS,
            when=lambda run: run.component.visibility == "replies",
        ),
    ),
)

_AGGREGATE_SETTINGS: Final = ("cohort", "weights", "quorum", "missed_quorum", "assume_averaging")
"""The settings that act only if Hansa aggregates the replies."""


@final
@dataclass(frozen=True, kw_only=True)
class FlowerServer(DriverProtocol):
    """A whole Flower app: its ``ServerApp`` drives the run, and the learner ``Flower`` runs its ``ClientApp``.

    ``hansa flower run`` writes such a plan for a project. Both apps get the learner's ``run_config``.

    With ``--python``, the simulated nodes share one process of that interpreter, unless each has a ``--node-config`` of
    its own. That is slower than running them in Hansa's process.

    *Differences from Flower*:

    - The nodes are fixed when a run starts, so an app that waits for more is stopped with an error.
    - Replies arrive together, in the order of their messages, which makes a run repeatable. An asynchronous app works,
      but waits for its slowest node.
    - Simulated clients run one after the other, so client resources have no effect. A client that exceeds the app's
      timeout is dropped, but the simulation waits for it to end. Its first message is not timed.
    - By default, a node answers 1000 messages, or six for each configured round if that is more. ``--rounds`` changes
      that limit.
    - The text of a client's exception may quote data, so the ``ServerApp`` gets only the exception's class.
    - A run in which every ``train`` message failed counts as failed.
    - After a crash, the ``ServerApp`` is replayed from its start, and must send the same messages again. It must
      therefore not resume from a checkpoint file that it has written in the same run.
    - Flower's Android, iOS and C++ clients cannot connect.

    *Secure aggregation and DP*: ``--epsilon`` clips each update to an L2 norm of 1, weights the nodes equally, and keeps
    their BatchNorm statistics local. The noise is calibrated to the run config's ``num-server-rounds``, or to ``--rounds``.

    With either protection, every reply holds the weighted mean of the models. Each strategy is therefore tried on
    made-up replies in its first round, and the run stops unless the model depends only on their mean. The same kind of
    trial shows how it uses each metric:

    - For a mean that is weighted by the examples, the nodes sum the weighted values, and each reply holds that mean.
    - For a sum or a plain mean, they sum the plain values, and each reply holds an equal share of the total.
    - For a maximum, a median, or both kinds of mean of one metric, the run stops and names the metric.

    Two differently weighted sums would reveal more than one, so the nodes hold the app to its choice for the whole run.
    If the strategy's result is right, but it also prints or saves something that the sum cannot give, such as each
    node's accuracy, the run warns you.

    A trial cannot detect a rule that begins in a later round, or one that ranks the nodes by their evaluation metrics.
    An app without a strategy object cannot be tried, and neither can a strategy that aggregates on a GPU which the app
    has already used. If such an app only takes weighted means, say so with ``--set protocol.assume_averaging=true``.

    A secure sum also needs replies that can be added up, which has these consequences:

    - The app must send all nodes the same ``train`` or ``evaluate`` message, with one model of floating-point arrays
      and one config. A legacy strategy needs ``initial_parameters``.
    - All nodes take part in each round, or they take turns if you add ``--set protocol.cohort=10``. The run tells you
      if that replaces the app's own sample.
    - Every node must answer, unless you add ``--set protocol.quorum=0.8``.
    - Integer arrays stay with each node, and only numeric metrics reach the app.

    *Scripts*: run a script from the folder in which you would run it with Python, and write ``PACKAGE/main.py`` in
    place of ``-m PACKAGE.main``. If it has an option that ``hansa flower run`` has too, put its arguments after ``--``.

    With ``start_server``, each node runs the script of ``--client`` in a process of its own, and no address or
    certificate in the two calls is used. ``{partition-id}`` and ``{num-partitions}`` stand for the node's position and
    the number of nodes. Any other ``{NAME}`` stands for an entry of ``--node-config``, or on a node for an option of
    its ``site:`` source, such as ``{path}``.

    On a federation, the owners approve the script together with its arguments. Each node takes the place of one client,
    in the order of the run's parties, so a simulation script must ask for as many clients as there are nodes. A node's
    owner can choose another one with the option ``partition-id``.

    A script that partitions a public dataset does that on every node too. To train on a node's own data, read the path
    in the environment variable ``HANSA_DATA``, or pass ``{path}`` to a client script.

    A ``client_fn`` cannot be sent to another machine. So the server and the nodes each run the script, and Hansa takes
    the place of the call. The server keeps the strategy, and goes on to the script's end. A node keeps the client, and
    stops there. To learn the number of clients, Hansa first runs the script up to the call in a temporary copy of the
    folder. ``--parties`` skips that in a simulation, and ``--rounds`` on a federation. This has some consequences:

    - The code before the call runs on both sides. Hansa seeds the global generators of Python, NumPy and PyTorch alike,
      from the plan's ``seed``, so that both sides partition alike. Give any other generator a seed yourself, such as
      ``np.random.default_rng()``. That seed is public, so draw DP noise in the client, where a node reseeds the global
      generators in secret.
    - The server's files are kept. In a simulation, the nodes' run of the script does not overwrite an existing file
      through ``open`` or ``torch.save``, although the clients themselves can. A node's Hydra output folder lies beside
      its log.
    - A script can start several simulations, as in a sweep. The nodes then also run the code between the calls, for
      which they get each ``History`` from the server. They do not get the strategy's model, so a later ``client_fn``
      must not depend on it.
    - Only in a simulation can the server steer its clients through variables of the ``client_fn``. Those must hold
      numbers and strings, also in lists and dicts. On a federation such a change stops the run, because no owner has
      approved it. Changes to other objects, such as a model, never reach the clients.
    - A client's changes to shared objects last. Ray gives each call a copy of whatever the ``client_fn`` refers to.
      Here, the simulated clients share those objects, so build a model inside the function unless each message
      overwrites all of it.
    - Messages hold data, and no pickles. A script that passes Python objects in place of ``Parameters``, which works
      only on Ray, is stopped.
    - Hansa starts the processes. A script that starts its server and clients with ``multiprocessing`` is stopped. Give
      each a script of its own.

    Args:
        app: the ``ServerApp``, as ``"package.module:name"``; or the path of a script that calls ``start_simulation``,
            ``run_simulation`` or ``start_server``.
        args: the script's arguments.
        rounds: the maximum number of times that the app may send messages. If it sees only aggregates, this counts the
            rounds of training, each of which may be evaluated.
        deadline: the timeout of a message in seconds, unless the app sets a shorter one.
        assume_averaging: whether to give the app the mean of its replies without testing that it only averages them.

    The other arguments are those of :class:`~hansa.driver.base.DriverProtocol`.
    """

    app: str
    args: tuple[str, ...] = ()
    rounds: int = 1000
    deadline: float = 3600.0
    assume_averaging: bool = False

    def __post_init__(self) -> None:
        DriverProtocol.__post_init__(self)
        if not is_script(self.app):
            check_reference("FlowerServer.app", self.app)
            if self.args:
                raise ConfigError("FlowerServer.args are for a script; an app reads the learner's run_config")
        validation.count("FlowerServer.rounds", self.rounds)

    @property
    def driver(self) -> str:
        return self.app

    @property
    def builds_model(self) -> bool:
        return True

    @property
    def uses(self) -> frozenset[Literal["learner", "aggregation"]]:
        if self.visibility == "replies":
            return frozenset(("learner",))
        return frozenset(("learner", "aggregation"))

    @property
    def exposes(self) -> str:
        if self.visibility == "replies":
            return "The submitter's ServerApp sees whatever each party's ClientApp replies, and nothing checks that"
        return ""

    def terms(self) -> Terms:
        terms = DriverProtocol.terms(self)
        if self.visibility == "replies":  # the app decides whom it asks, and how many replies it needs
            return replace(terms, sampling="any", skips=True)
        return terms

    def check_inputs(self, names: Collection[str]) -> None:
        if {"model", "layers"} & set(names):
            raise ConfigError("a ServerApp builds its own initial model; remove [inputs], and load the file in the app")

    def roles(self, learner: Learner, aggregation: Aggregation[Any, Any]) -> Mapping[str, Role]:
        if not isinstance(learner, Flower):
            raise ConfigError(f"a ServerApp needs the learner flower, not {type(learner).__name__}")

        if self.visibility == "replies":
            self._reject_aggregate_settings()
            limits = self._make_limits(learner, aggregation, evaluations=0)
            return make_relay_roles(limits, learner, partial(self._serve, limits, learner, {"relay": relay}))

        limits = self._make_limits(
            learner.with_raw_metrics(loss_key="loss"),  # so that no metric is summed under two names
            aggregation,
            evaluations=self.rounds + 1,
            sums_train_metrics=self.visibility == "sums",
        )
        handlers: dict[str, coordinator.Handler] = {
            "train": partial(_train, learner),
            "evaluate": partial(_evaluate, learner),
            "sum_metrics": _sum_metrics,
        }
        return make_roles(limits, partial(self._serve, limits, learner, handlers))

    def _reject_aggregate_settings(self) -> None:
        for setting in fields(self):
            if setting.name in _AGGREGATE_SETTINGS and getattr(self, setting.name) != setting.default:
                raise ConfigError(
                    f"FlowerServer.{setting.name} has no effect while the app sees each reply, because its strategy"
                    ' decides; remove it, or set visibility = "sums"'
                )

    async def _serve(
        self, limits: Limits, learner: Flower, handlers: Mapping[str, coordinator.Handler], me: Party
    ) -> Params | None:
        site = coordinator.get_site(me)
        if is_script(self.app) and not site.run.is_simulated and find_bundled_code(site, self.app) is None:
            raise ConfigError(f"the script {self.app} must be in the plan's code bundle")

        start = {
            "args": self.args,
            "plan_seed": site.run.seed,
            "is_simulated": site.run.is_simulated,
            "run": site.run.id,
            "run_config": learner.run_config,
            "visibility": self.visibility,
            "assume_averaging": self.assume_averaging,
            "is_weighted": not limits.aggregation.uniform and self.weights == "examples",
            "keys": {
                "arrays_key": learner.arrays_key,
                "config_key": learner.config_key,
                "weight_key": learner.weight_key,
            },
        }
        spec = coordinator.DriverSpec(
            launch=partial(ProcessRunner, site, server_process.__name__, self.app),
            handlers={
                **handlers,
                "log": coordinator.log,
                "finish": partial(_finish, learner),
                "fail": coordinator.fail,
            },
            start=start,
            seed=me.secret("driver"),  # Flower's DP wrappers draw their noise from the global generators
            max_journal_size=self.max_journal_size,
            notes={},
        )
        return await coordinator.run_driver(me, limits, spec)


async def _train(
    learner: Flower, server: Coordinator, arrays: Mapping[str, Array], config: Mapping[str, Any]
) -> dict[str, Any]:
    """Return the mean of the models in the replies to a train message, and the pending sum of their metrics."""
    model = _pack_model(learner, arrays)
    result = await training.train(server, model, None, {"config": config}, per_party={}, return_updates=False)

    return {
        "arrays": unpack_arrays(result["model"]),
        "metrics": values(result["metrics"]),
        "examples": len(result["contributors"]),  # under DP, the true numbers stay secret
        "invited": [*result["contributors"], *result["failures"]],
        "pending": _describe_pending_sum(server, *result["held"]) if "held" in result else None,
    }


async def _evaluate(
    learner: Flower, server: Coordinator, arrays: Mapping[str, Array], config: Mapping[str, Any]
) -> dict[str, Any]:
    """Return the pending sum of the metrics in the replies to an evaluate message."""
    parties = list(server.me.roster["client"])
    call, _ = await evaluation.send_calls(server, _pack_model(learner, arrays), parties, {"config": config}, {})

    result = {"arrays": {}, "examples": 0, "invited": parties}
    try:
        names, _ = await collect_names(server.limits, server.me, parties, call.round)
    except QuorumNotReached as missed:
        evaluation.skip_or_raise(server, missed)
        return result
    return result | {"pending": _describe_pending_sum(server, names, call.round, bind_to_call(call))}


def _describe_pending_sum(
    server: Coordinator, names: Mapping[str, Sequence[str]], number: int, binding: bytes
) -> dict[str, Any]:
    """Return what the app needs to choose how the held metrics are summed, and what :func:`_sum_metrics` needs then."""
    metrics = {party: [name for name in own if name != "examples" and ":" not in name] for party, own in names.items()}
    return {
        "parties": list(names),
        "metrics": {party: own for party, own in metrics.items() if WITHHELD not in own},
        "number": number,
        "binding": binding,
    }


async def _sum_metrics(server: Coordinator, pending: Mapping[str, Any], totals: Collection[str]) -> dict[str, Any]:
    """Return the plain totals of some of the held metrics, and the weighted means of the others."""
    reported = pending["metrics"]
    names = {
        party: ["examples", *(name + TOTAL if name in totals else name for name in reported.get(party, [WITHHELD]))]
        for party in pending["parties"]
        if party in server.me.roster["client"]
    }
    try:
        pooled, contributors = await collect_metrics(
            server.limits, server.me, names, pending["number"], pending["binding"], digits=None
        )
    except QuorumNotReached as missed:
        evaluation.skip_or_raise(server, missed, "no metrics")
        return {"examples": 0}

    reporters = [party for party in contributors if party in reported]
    holders = Counter(name for party in reporters for name in reported[party] if name in totals)
    examples = pooled.pop("examples")
    means = {name: value for name, value in values(pooled).items() if not name.endswith(TOTAL)}
    return {
        "examples": examples,
        "metrics": means | {name: pooled[name + TOTAL] for name in holders},
        "holders": holders,
        "parties": len(reporters),
    }


async def _finish(learner: Flower, server: Coordinator, model: Mapping[str, Array] | None) -> None:
    """Keep a copy of the app's final model as the run's. The app has already saved whatever it saves."""
    params = None
    if model is not None:
        try:
            params = _pack_model(learner, model)
        except ConfigError as error:
            server.add_notes(RoundNote("", f"the run keeps no copy of the final model: {error}"))
    await coordinator.finish(server, params)


def _pack_model(learner: Flower, arrays: Mapping[str, Array]) -> Params:
    """Return an app's arrays as parameters. A message has only names, so BatchNorm's statistics are known by theirs."""
    statistics: dict[str, TensorRole] = {
        name: "statistic" for name in arrays if name.endswith(("running_mean", "running_var"))
    }
    return pack_arrays(arrays, statistics, learner.roles)
