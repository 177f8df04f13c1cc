"""Which later runs an owner's standing approval of a bundle covers.

The approval records the *terms* of the run that the owner reviewed: its submitter, dataset, machines and confinement, and
every setting of its plan. A free setting is recorded only by its kind of value. A later run is covered if it has the same
terms and the same version of the data.

The terms are compared when an offer is examined, and again after its data review, which finds the version. Only then is the
run counted. Nothing is awaited between that check and the count, so concurrent runs cannot exceed it. A run that ends before
it starts has executed no code, so it is taken off the count again.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from typing import Final, final

from msgspec.structs import replace

from hansa.config import registry
from hansa.deployment.audit_log.writer import AuditLog
from hansa.deployment.guard.offer_checks import select_policy
from hansa.deployment.guard.standing.owner_messages import ApproveStanding
from hansa.deployment.guard.standing.settings import (
    describe_kind,
    format_claims,
    is_default_added_since,
    list_settings,
    resolve_names,
)
from hansa.deployment.identity.coordinator_names import to_policy_name
from hansa.deployment.machine.settings import NodeSettings
from hansa.deployment.store import UNDER_WAY, NodeRunTable
from hansa.deployment.store.tables.bundles import StandingApproval
from hansa.deployment.wire.packets import Offer
from hansa.errors import ConfigError

_MAX_RUNS: Final = 10_000
_MAX_DAYS: Final = 3650
_MAX_NAMES_CHARS: Final = 2000
"""The length of a list of settings' names, which must fit into an audit record."""
_MACHINES: Final = "the machines"
_PARTIES: Final = "the number of parties"


@final
class StandingApprovals:
    """The standing approvals of bundles at one node.

    Args:
        runs: stores the approvals, and the runs' plans and reviews.
        settings: returns the node's current settings.
        audit: records each approval, use and revocation.
        clock: returns the POSIX time.
    """

    def __init__(
        self, runs: NodeRunTable, settings: Callable[[], NodeSettings], audit: AuditLog, clock: Callable[[], float]
    ) -> None:
        self._runs = runs
        self._settings = settings
        self._audit = audit
        self._clock = clock

    def list_current(self) -> list[StandingApproval]:
        """Return the approvals that have not expired. One without runs left still covers the resumption of its runs."""
        return [approval for approval in self._runs.bundles.list_standing() if self._clock() < approval.expiry]

    def grant(self, offer: Offer, request: ApproveStanding, by: str) -> StandingApproval:
        """Give a pending run's bundle a standing approval, of which that run is the first use.

        Raises:
            ConfigError: the limits or the free settings are invalid, or the run cannot have such an approval.
        """
        _require_limits(request)
        plan = self._runs.described(offer.run)
        if plan is None or plan.statement is None or not plan.bundle:
            raise ConfigError(f"run {offer.run} has no code bundle; approve it alone, or add a rule to node.toml")
        if obstacle := self._explain_unavailable(offer):
            raise ConfigError(f"later runs cannot be approved, because {obstacle}")

        review = self._runs.review(offer.run)
        if review is not None and review.problem:
            raise ConfigError(f"later runs cannot be approved, because the plan cannot use the data: {review.problem}")

        free = resolve_names(plan.statement, request.vary)
        if len(", ".join(free)) > _MAX_NAMES_CHARS:
            raise ConfigError(
                f"the names of the free settings have more than {_MAX_NAMES_CHARS} characters; name fewer"
            )

        approval = StandingApproval(
            run=offer.run,
            bundle=plan.bundle,
            submitter=offer.submitter,
            data=offer.data,
            by=by,
            time=float(self._clock()),
            runs=request.runs,
            days=request.days,
            free=free,
            used=(offer.run,),
            unstarted=(offer.run,),
            terms=self._list_terms(offer, free),
            version=review.version if review else None,
        )
        self._audit.append(
            "standing-approved",
            run=offer.run,
            by=by,
            code=plan.bundle,
            submitter=offer.submitter,
            data=offer.data,
            limit=approval.describe_limit(),
            free=list(free),
        )
        self._runs.bundles.put_standing(approval)
        return approval

    def revoke(self, run: str, by: str) -> None:
        """Revoke the approval that was given with a run.

        Raises:
            ConfigError: there is none.
        """
        approval = next((approval for approval in self.list_current() if approval.run == run), None)
        if approval is None:
            raise ConfigError(f"no standing approval has the ID {run!r}; see: hansa approvals")

        self._audit.append("standing-revoked", standing=run, code=approval.bundle, by=by)
        self._runs.bundles.delete_standing(run)

    def find(self, offer: Offer) -> StandingApproval | None:
        """Return an approval that covers an examined offer, and its data if that has been reviewed."""
        covering = [approval for approval in self._list_for(offer) if not self._explain_gap(approval, offer)]
        return max(covering, key=lambda approval: offer.run in approval.used, default=None)

    def use(self, offer: Offer) -> bool:
        """Count a run whose data is reviewed against an approval, unless it is resumed; return whether one covers it."""
        approval = self.find(offer)
        if approval is None:
            return False

        if offer.run not in approval.used:
            approval = replace(approval, used=(*approval.used, offer.run), unstarted=(*approval.unstarted, offer.run))
            self._runs.bundles.put_standing(approval)

        number = approval.used.index(offer.run) + 1
        self._audit.append("approved", run=offer.run, by=approval.by, standing=approval.run, use=number)
        return True

    def note_start(self, run: str) -> None:
        """Count a run that starts for good."""
        for approval in self._runs.bundles.list_standing():
            if run in approval.unstarted:
                self._runs.bundles.put_standing(replace(approval, unstarted=_omit(approval.unstarted, {run})))

    def return_unstarted(self) -> None:
        """Stop counting the runs that have ended, or were refused, without having started."""
        for approval in self._runs.bundles.list_standing():
            ended = {run for run in approval.unstarted if self._runs.state(run) not in UNDER_WAY}
            if ended:
                used = _omit(approval.used, ended)
                unstarted = _omit(approval.unstarted, ended)
                self._runs.bundles.put_standing(replace(approval, used=used, unstarted=unstarted))

    def explain(self, offer: Offer) -> str:
        """Tell the owner why the latest approval of an offer's submitter and dataset does not cover it; empty if none."""
        for approval in reversed(self._list_for(offer)):
            if gap := self._explain_gap(approval, offer):
                return f"the standing approval {approval.run} does not cover this run, because {gap}"
        return ""

    def _list_for(self, offer: Offer) -> list[StandingApproval]:
        plan = self._runs.described(offer.run)
        if plan is None or not plan.bundle:
            return []

        approvals = self._runs.bundles.list_standing()
        return [each for each in approvals if (each.submitter, each.data) == (offer.submitter, offer.data)]

    def _explain_unavailable(self, offer: Offer) -> str:
        """Return why the node's settings allow no standing approval for an offer; empty if they allow one."""
        if select_policy(self._settings(), offer, self._runs.described(offer.run)).approvers:
            return "this node's approvers sign each run"
        return ""

    def _explain_gap(self, approval: StandingApproval, offer: Offer) -> str:
        """Return why an approval does not cover an offer of its submitter and dataset; empty if it does."""
        is_resumed = offer.run in approval.used
        if self._clock() >= approval.expiry:
            return "it has expired"
        if approval.runs is not None and len(approval.used) >= approval.runs and not is_resumed:
            return "all its runs are used"

        terms = self._list_terms(offer, approval.free)
        described = self._runs.described(offer.run)
        assert described is not None

        changed = set()
        for name in terms.keys() | approval.terms.keys():
            approved = approval.terms.get(name)
            current = terms.get(name)
            if approved != current and not is_default_added_since(name, approved, current, described.plan):
                changed.add(name)

        # Any run may lose parties, within its plan's thresholds, and is then resumed without them.
        has_new_machine = not set(terms[_MACHINES].split()) <= set(approval.terms[_MACHINES].split())
        if is_resumed and not has_new_machine and int(terms[_PARTIES]) <= int(approval.terms[_PARTIES]):
            changed -= {_MACHINES, _PARTIES}
        if changed:
            return f"it differs in {', '.join(sorted(changed))[:_MAX_NAMES_CHARS]}"

        return self._explain_unavailable(offer) or self._explain_data_change(approval, offer)

    def _explain_data_change(self, approval: StandingApproval, offer: Offer) -> str:
        review = self._runs.review(offer.run)
        if review is None or str(review.version) == str(approval.version):
            return ""

        has_same_binding = review.version and approval.version and review.version.settings == approval.version.settings
        return "" if review.may_change and has_same_binding else "the data has changed"

    def _list_terms(self, offer: Offer, free: Collection[str]) -> dict[str, str]:
        """Return all that must be equal in the runs of one approval, by the name under which the owner sees it."""
        plan = self._runs.described(offer.run)
        assert plan is not None and plan.statement is not None

        settings = list_settings(plan.statement)
        settings.pop("name", None)
        settings.pop("inputs", None)
        terms = {name: (name in free and describe_kind(value)) or repr(value) for name, value in settings.items()}

        # A crafted initial model can make updates leak training rows, so only the policy can allow other models.
        allowlist = select_policy(self._settings(), offer, plan).allowlist
        inputs = {**plan.inputs, **offer.inputs}
        for name, digest in plan.files.items():
            if registry.is_listed(digest, allowlist):
                inputs[name] = "allowed"

        hosts = (f"{party}@{to_policy_name(host, offer.submitter)}" for party, host in offer.hosts.items())
        return terms | {
            "the initial model": repr(sorted(inputs.items())),
            "the DP guarantee": format_claims(plan.statement.dp),
            "the sandbox": self._settings().bundles.describe_confinement(),
            _MACHINES: " ".join(sorted(hosts)),
            _PARTIES: str(len(offer.hosts) + sum(offer.others.values())),
        }


def _omit(runs: tuple[str, ...], omitted: Collection[str]) -> tuple[str, ...]:
    return tuple(run for run in runs if run not in omitted)


def _require_limits(request: ApproveStanding) -> None:
    if request.runs is None and request.days is None:
        raise ConfigError("a standing approval needs a number of runs, of days, or both")
    if request.runs is not None and not 1 <= request.runs <= _MAX_RUNS:
        raise ConfigError(f"the number of runs must be between 1 and {_MAX_RUNS}, not {request.runs}")
    if request.days is not None and not 0 < request.days <= _MAX_DAYS:
        raise ConfigError(f"the number of days must be above 0 and at most {_MAX_DAYS}, not {request.days:g}")
