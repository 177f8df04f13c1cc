"""A long-running prediction service: the parties load their model parts once, and then answer single requests.

A *request* comes from the guest's owner. A *query* goes from the guest to the hosts, and each host answers it with a
partial result, which the guest combines with its own part of the model. The guest queries only rows that all hosts have,
so no host learns an id that it lacks.

The parties first run PSI, as in :mod:`~hansa.vertical.inference.batch`. A request with only ids is for rows of that
intersection, and takes one round trip. A request that carries the guest's values may name any id. If it is not in the
intersection, the guest first looks it up at the hosts, in a further round trip; see :mod:`~hansa.vertical.inference.lookup`.

This module has the protocol's settings and roles. The programs are in :mod:`.service_guest` and :mod:`.service_host`.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Final, final

from hansa.config import validation
from hansa.config.settings import coerce_fields
from hansa.core.capabilities import ALIGNMENT_OPTIONS, Requirements
from hansa.core.learner import Learner
from hansa.core.party import Party
from hansa.core.privacy.threat_model import EACH_HOST, Harm, Leak, ThreatModel
from hansa.core.protocol import (
    OWNER,
    Aggregation,
    PredictionRequest,
    Protocol,
    ProtocolFacts,
    Role,
    RowRequest,
    VerticalFacts,
    Withdraw,
    sent_by,
)
from hansa.core.protocol.messages import ExportRequest
from hansa.core.terms import DEFAULT_ROWS_PER_DAY, DEFAULT_SCORES_PER_ID, SCORE_WINDOW_DAYS, Terms
from hansa.errors import ConfigError
from hansa.vertical.engine import masked_scores
from hansa.vertical.engine.receive import needed
from hansa.vertical.inference.batch import ModelPart
from hansa.vertical.inference.lookup import IdLookup
from hansa.vertical.inference.service_guest import run_guest
from hansa.vertical.inference.service_host import (
    run_host,
)
from hansa.vertical.inference.service_messages import (
    IdQuestion,
    ServedIds,
    ServedLookup,
    ServedRows,
    ServiceClosed,
    ServiceQuestion,
)
from hansa.vertical.inference.service_state import SECONDS_PER_DAY, ServiceState
from hansa.vertical.psi import common_rows as alignment_messages
from hansa.vertical.psi.protocol import PSI
from hansa.vertical.scorecard import disclosure, reasons

THREAT_MODEL: Final = ThreatModel(
    "Semi-honest parties. For trees, the guest sees the direction of each row at every host split; for a regression,"
    " the sum of the hosts' scores of each row. Both can reveal feature values, as in ``joint_prediction``. So can a"
    " network's embeddings, which the guest sees as it did in training. A host"
    " sees the intersection of all parties' tables, and which of its rows the guest queries and when, but no"
    " prediction and none of the guest's values. For an id outside that intersection, a host sees that a lookup took"
    " place. It sees the id only if all hosts have it, and so learns that this customer is applying; otherwise it can"
    " tell only that some host lacks an id. The guest learns which hosts have each id that it looks up, the number of"
    " each host's ids, and how many are added and removed. Nothing proves that an id belongs to a real applicant, so"
    " the guest can test and score any person whose id it knows, within ``max_rows_per_day``. A host's answer does"
    " not depend on the guest's values, so varying them reveals no more than one answer does, but the guest can then"
    " compute that person's prediction for any values of its own. The guest can follow a person's score over up to"
    " ``max_scores_per_id`` of a host's exports in 30 days, which that host enforces. A refusal does not depend on whether"
    " the person's row has changed, but shows that the host has a new export. The guest is told when a host cannot read its"
    " rows or holds an export back, but neither the cause nor the column." + disclosure.DISCLOSURE,
    reveals=(
        *disclosure.SCORE_LEAKS,
        Leak(f"{EACH_HOST} learns which people in its data the guest asks about, and when", Harm.RECORDS),
    ),
)

_MAX_DAYS: Final = 366


@final
@dataclass(frozen=True, kw_only=True)
class PredictionService(Protocol):
    """A prediction service: the guest's owner repeatedly requests predictions by id from an earlier run's model.

    ``hansa predict RUN --serve`` submits it. A network that was trained with ``noise_multiplier`` cannot be served,
    because repeated requests would average the noise out.

    The plan names the run, as in ``[inputs] model = "run:credit"``, and all hosts of that run take part. A
    :class:`~hansa.vertical.PredictionRequest` names rows of the guest's table. A :class:`~hansa.vertical.RowRequest` carries
    the guest's values instead, so it can score an applicant who arrived after the start. A host serves its own new rows if
    its binding has ``on_change = "continue"``. With a scorecard, each answer also has points and
    reason codes.

    *Guarantees*:

    - The predictions equal those of :class:`~hansa.vertical.JointPrediction`, and a party learns no more than it does
      there, except for the rows and the time of each request, and which hosts have an id that the guest looks up.
    - No host serves more than ``max_rows_per_day`` rows in 24 hours, whatever the guest sends. A node counts all runs on
      the same data together, so neither a restart nor a new run resets the quota. A node's policy caps it with ``max_rows_per_day``.
    - No host scores one id on more than ``max_scores_per_id`` of its exports in 30 days, whatever the guest sends. The
      host's program counts them for this service, also across restarts. An id beyond that gets no prediction, and the
      answer's ``problem`` says so. Repeating a request on the same export is free.

    On the guest's machine, ask with ``hansa predict RUN --id C600`` or
    ``hansa.deployment.predict(home, run, ["C600"])``. Such a request is for the rows that all parties had at the start.
    Any other id returns an error, and no host hears of it.

    For a new applicant, add ``--value income=0.4`` or ``rows=[{"income": 0.4}]``, with the columns as the training
    table had them after any column mapping. An id outside the intersection is first looked up by unbalanced PSI, which
    takes a second round trip. The answer's ``values`` are NaN for an id without a prediction, ``missing_at`` names the
    hosts that lack it, and ``warning`` reports values that the model does not know. A host's response does not depend
    on the guest's values, so repeating a request with others reveals nothing new.

    With ``days`` or ``on_change = "continue"``, a node reads a changed file again at the next request, and a database at
    most every ten seconds. A host's audit log records each version of its table, and every answer. While a party's rows
    cannot be read, the answers have no prediction from them, and their ``problem`` names that party. The same holds for an export
    that is unfinished or jumps from the last accepted one, until that party's owner accepts it with ``hansa approve RUN``.

    Once the rows are aligned, any machine may restart, any number of times, without a new approval. A request that a
    restart interrupts fails, and can be repeated.

    A service answers one request at a time, and has no HTTP endpoint. It does not keep other runs waiting, but a node runs
    at most ``max_concurrent_runs`` services. To replace the model, end the service with ``hansa stop RUN``, and submit
    another.

    >>> import numpy as np
    >>> import hansa as hs
    >>> ids, x = np.arange(200), np.random.default_rng(0).normal(size=(200, 3))
    >>> bank = hs.data.arrays(x[:, :1], (x.sum(axis=1) > 0).astype(int), ids=ids, features=["income"])
    >>> shop = hs.data.arrays(x[:, 1:], None, ids=ids)
    >>> few = hs.learners.GradientBoosting(rounds=5, max_depth=2, learning_rate=0.5)
    >>> credit = hs.simulate(hs.Plan(hs.vertical.SecureBoost(trees=few, security_level="toy")), {"guest": bank, "host": shop})
    >>> plan = hs.Plan(PredictionService(), inputs={"model": "run:credit"})
    >>> asked = {"guest": [PredictionRequest(1, [["7"], ["700"]]), RowRequest(2, [["700"]], [{"income": 1.5}])]}
    >>> run = hs.simulate(plan, {"guest": bank, "host": shop}, inputs={"model": credit}, asked=asked).raise_if_failed()
    >>> run.answers["guest"][0].problem
    "1 of 2 ids has no row that all parties share: '700'"
    >>> run.answers["guest"][1].missing_at
    [['host']]

    Args:
        align: the PSI settings.
        deadline: seconds that the guest waits for the hosts' responses to a request.
        idle: seconds without a query to the hosts after which a service without ``days`` shuts down.
        max_rows_per_day: the maximum number of rows that each host serves in 24 hours. The lookup of an id counts as a
            row too.
        max_scores_per_id: the maximum number of its exports on which a host scores one id in 30 days. Every change of a
            database that the host reads counts as an export.
        share_reasons: as in :class:`~hansa.vertical.JointPrediction`.
        days: the period for which the owners approve the service; 0 for none. It then survives quiet hours and long
            outages, and all parties serve their sources' current rows, whatever ``on_change`` says.
            ``hansa predict RUN --serve`` asks for 90.
    """

    uses = frozenset()
    reads_source = True

    align: PSI = field(default_factory=PSI)
    deadline: float = 10.0
    idle: float = 3600.0
    max_rows_per_day: int = DEFAULT_ROWS_PER_DAY
    max_scores_per_id: int = DEFAULT_SCORES_PER_ID
    share_reasons: tuple[str, ...] = ()
    days: float = field(default=0.0, repr=False)

    def __post_init__(self) -> None:
        coerce_fields(self)
        validation.positive("PredictionService.deadline", self.deadline)
        validation.count("PredictionService.max_rows_per_day", self.max_rows_per_day)
        validation.count("PredictionService.max_scores_per_id", self.max_scores_per_id)
        if not 0 <= self.days <= _MAX_DAYS:
            raise ConfigError(f"PredictionService.days must be between 0 and {_MAX_DAYS}, not {self.days:g}")
        if self.align.output != "all":
            raise ConfigError(
                f"PredictionService: every party must learn the intersection, but output is {self.align.output!r}; "
                "remove align.output"
            )
        if not self.idle > 2 * self.deadline:
            raise ConfigError(
                f"PredictionService.idle must be above twice the deadline of {self.deadline:g} s, not {self.idle:g}"
            )

    @property
    def privacy_warnings(self) -> tuple[str, ...]:
        warnings = disclosure.warn_of_sharing(self.share_reasons)
        if self.max_scores_per_id <= DEFAULT_SCORES_PER_ID:
            return warnings

        watching = (
            f"max_scores_per_id lets the guest follow anybody's score over {self.max_scores_per_id:,} exports in"
            f" {SCORE_WINDOW_DAYS} days, instead of {DEFAULT_SCORES_PER_ID}, and so date the events in a person's file."
        )
        return (*warnings, watching)

    def requirements(self) -> Requirements:
        return Requirements(data_options=(*ALIGNMENT_OPTIONS, "weight", "event", "split_by", "inputs.model"))

    def terms(self) -> Terms:
        if self.days:
            timeout = max(self.deadline, self.align.deadline)
            return Terms(1, timeout, rows_a_day=self.max_rows_per_day, period=self.days * SECONDS_PER_DAY)
        return Terms(1, max(self.idle, self.align.deadline), rows_a_day=self.max_rows_per_day)

    def facts(self) -> ProtocolFacts:
        return ProtocolFacts(
            waits_for="nobody",
            reads_source=self.reads_source,
            vertical=VerticalFacts(
                uses_labels=False,
                alignment=self.align,
                review_ids=self.align.review_ids,
                share_reasons=self.share_reasons,
            ),
        )

    def roles(self, learner: Learner, aggregation: Aggregation[Any, Any]) -> Mapping[str, Role]:
        async def guest(me: Party) -> None:
            await run_guest(self, me)

        async def host(me: Party) -> None:
            await run_host(self, me)

        to_guest = sent_by("host", kinds=(ModelPart, ServedRows, ServedIds, ServedLookup, Withdraw))
        to_guest |= sent_by(OWNER, kinds=(PredictionRequest, RowRequest, ExportRequest))
        to_guest |= reasons.list_reason_messages(self.share_reasons)
        to_host = sent_by("guest", kinds=(ServiceQuestion, IdQuestion, IdLookup, ServiceClosed)) | masked_scores.HOST
        to_host |= sent_by(OWNER, kinds=(ExportRequest,))

        # The state refers to rows by their ids, and a new attempt aligns them again.
        return {
            "guest": Role(
                guest,
                alignment_messages.GUEST_WITHOUT_SPLIT | to_guest,
                starts=True,
                owns_data=True,
                saves=ServiceState,
                row_dependence="none",
            ),
            "host": Role(
                needed(host),
                alignment_messages.HOST_WITHOUT_SPLIT | to_host,
                starts=True,
                reports=False,
                multi_party=True,
                owns_data=True,
                peers=True,
                saves=ServiceState,
                row_dependence="none",
            ),
        }
