"""A member's federation pages: the member list, the machine's audit log and, on a node, pending approval requests."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, TypeVar, final

from hansa.core.assessment import OwnComparison
from hansa.core.message import Message
from hansa.core.site import LOG_FOLDER
from hansa.errors import ConfigError, HansaError, NotAuthorized

if TYPE_CHECKING:
    from hansa.console.audit_files import AuditFiles
    from hansa.deployment.bundles.review import PendingBundle
    from hansa.deployment.guard.release.owner_messages import PendingLog, PendingRelease
    from hansa.deployment.identity.credentials import Credentials
    from hansa.deployment.identity.oidc_users import OidcUser
    from hansa.deployment.machine.settings import NodeSettings
    from hansa.deployment.node.owner_messages import PendingCount, PendingList
    from hansa.deployment.node.refusals.messages import RefusedRun
    from hansa.deployment.store.tables.bundles import StandingApproval
    from hansa.deployment.wire.definitions import DefinitionApproval

M = TypeVar("M", bound=Message)


@final
class Member:
    """A federation member using the console. It is one of three kinds of user:

    - The **owner** started the console, and acts with the identity in its home.
    - A **guest** is another member, logged in at an operator's console. The hub applies the guest's own permissions.
    - An **officer** logged in at a node's console by single sign-on. Officers see the owner's pages, and those with the
      role ``approver`` may also decide on runs. An ``administrator`` may also accept a change of the policy.

    Args:
        home: the console owner's home, which holds its identity.
        credentials: returns the credentials for hub requests. It is a callable because certificates get renewed.
        guest: for a guest, returns its member kind, which the hub may change.
        officer: for an officer, the single sign-on user.
    """

    def __init__(
        self,
        home: Path,
        credentials: Callable[[], Credentials],
        guest: Callable[[], str] | None = None,
        *,
        officer: OidcUser | None = None,
    ) -> None:
        from hansa.console.audit_files import AuditFiles

        self._home = home
        self._credentials = credentials
        self._get_guest_kind = guest
        self._is_guest = guest is not None
        self._files = AuditFiles(home)
        self._officer = officer

    @property
    def credentials(self) -> Credentials:
        """The credentials with which the hub authorizes a request as this member."""
        return self._credentials()

    @property
    def kind(self) -> str:
        """The member's kind."""
        if self._get_guest_kind is not None:
            return self._get_guest_kind()
        return self._credentials().identity.kind

    @property
    def links(self) -> Mapping[str, str]:
        """The pages available to this member besides the runs."""
        return self.list_links(self.kind, owner=not self._is_guest)

    @property
    def may_decide(self) -> bool:
        """Whether the user may approve and reject runs."""
        if self._is_guest:
            return False
        return self._officer is None or self._officer.role in ("administrator", "approver")

    @property
    def may_change_policy(self) -> bool:
        """Whether the user may accept the change of ``node.toml`` that admits a refused request."""
        if self._is_guest:
            return False
        return self._officer is None or self._officer.role == "administrator"

    def list_links(self, kind: str, *, owner: bool) -> Mapping[str, str]:
        """Return the URLs by label of the pages that a kind of member may open, as the console's owner or as a guest."""
        links = {}
        if kind == "node" or _may(kind, "see", "catalogue"):
            links["Data"] = "/data"
        if _may(kind, "see", "member"):
            links["Members"] = "/members"
            links["Health"] = "/members/health"

        owns_node = owner and kind == "node"
        if owns_node:
            links["Requests"] = "/requests"
            links["Results"] = "/results"
        if owns_node and self._files.exists:
            links["Sent"] = "/sent"
        if self._files.exists and (owner or _may(kind, "see", "audit")):
            links["Audit log"] = "/audit"

        return links

    def audit(self) -> AuditFiles:
        """Return the audit log in this home.

        Raises:
            HansaError: the home has no audit log, or the member is not authorized to see it.
        """
        if not self._may_audit():
            raise NotAuthorized("only operators may view the hub's audit log")
        if not self._files.exists:
            raise ConfigError("this home has no audit log: no hub and no node has run there")
        return self._files

    def _may_audit(self) -> bool:
        """Return whether the member may see the log. The owner can read the file anyway; others need the hub permission."""
        return not self._is_guest or _may(self.kind, "see", "audit")

    def ask(self, request: Message, answer: type[M]) -> M:
        """Send a request to the hub, which authorizes it as this member's.

        Raises:
            HansaError: the hub refuses, or cannot be reached.
        """
        from hansa.deployment import client

        return client.ask(self.credentials, request, answer)

    def may(self, verb: str, resource: str, owner: str = "") -> bool:
        """Return whether the hub allows this member an action on the federation, or on the run of ``owner``.

        This only decides which buttons a page shows. The hub checks each request again.
        """
        from hansa.deployment.hub.authorization import Resource, may

        run_owner = (self.kind, owner) if owner else None
        return may(self.kind, self._name, verb, Resource(resource, run_owner))

    @property
    def _name(self) -> str:
        """The name under which the hub knows this user: a single sign-on name, the owner's, or a guest certificate's."""
        from hansa.deployment.identity.certificates import read_undated

        credentials = self._credentials()
        if credentials.user is not None:
            return credentials.user.hub_name
        if not credentials.member:
            return credentials.identity.name
        return read_undated(credentials.member.encode(), credentials.authority_pem).identity.name

    def list_requests(self) -> PendingList:
        """Return the runs that await the owner's approval, and the node's privacy budgets.

        Raises:
            HansaError: the node is not running, the home is not a node's, or the member is not the owner.
        """
        from hansa.deployment.node import owner_socket

        self._require_owner()
        return owner_socket.list_pending(self._home)

    def count_requests(self) -> PendingCount:
        """Return the number of runs that await the owner's approval. Raises as :meth:`list_requests` does."""
        from hansa.deployment.node import owner_socket
        from hansa.deployment.node.owner_messages import CountAsked, PendingCount

        self._require_owner()
        return owner_socket.ask(self._home, CountAsked(), PendingCount)

    def read_bundle(self, run: str) -> PendingBundle:
        """Return the code bundle of a pending run. Raises as :meth:`list_requests` does."""
        from hansa.deployment.node import owner_socket

        self._require_owner()
        return owner_socket.read_pending_bundle(self._home, run)

    def check_requirements(self, run: str) -> str:
        """Return which of a pending run's requirements the launcher lacks. Raises as :meth:`list_requests` does."""
        from hansa.deployment.node import owner_socket

        self._require_owner()
        return owner_socket.check_requirements(self._home, run)

    def check_hardware(self, run: str) -> str:
        """Return which GPUs and threads a pending run's code gets. Raises as :meth:`list_requests` does."""
        from hansa.deployment.node import owner_socket

        self._require_owner()
        return owner_socket.check_hardware(self._home, run)

    def answer(self, run: str, answer: str, reason: str = "") -> None:
        """Approve a run, or reject it with a reason that its submitter sees.

        Raises:
            HansaError: the run is no longer pending, the node is not running, or the member is not the owner.
        """
        from hansa.deployment.node import owner_messages, owner_socket
        from hansa.deployment.wire import api

        self._require_owner()
        if not self.may_decide:
            raise NotAuthorized("an auditor may read requests, but not approve or reject them")
        if answer not in ("approve", "reject"):
            raise ConfigError("the answer must be 'approve' or 'reject'")

        is_approval = answer == "approve"
        if self._officer is not None:
            decision = owner_messages.Decide(run, self._officer, approve=is_approval, reason=reason)
            owner_socket.ask(self._home, decision, api.Done)
        elif is_approval:
            owner_socket.ask(self._home, owner_messages.Approve(run), owner_messages.Approved)
        else:
            owner_socket.ask(self._home, owner_messages.Refuse(run, reason), api.Done)

    def read_node_settings(self) -> NodeSettings | None:
        """Return the content of the home's ``node.toml``; None unless this is a node's own console.

        Raises:
            HansaError: the file is missing or invalid.
        """
        from hansa.deployment.machine.settings import load_node

        if self._is_guest or self.kind != "node":
            return None
        return load_node(self._home / "node.toml")

    def list_data_warnings(self, run: str) -> tuple[str, ...]:
        """Return the warnings about a node's data in a run; none unless this is the own console of a running node."""
        from hansa.deployment.node import owner_socket
        from hansa.deployment.node.owner_messages import DataWarnings, ShowDataWarnings

        if self._is_guest or self.kind != "node":
            return ()
        try:
            return owner_socket.ask(self._home, ShowDataWarnings(run), DataWarnings).warnings
        except HansaError:  # the rest of a run's page comes from the hub, and needs no running node
            return ()

    def get_comparison(self, run: str) -> OwnComparison:
        """Return the state of a run's comparison with training alone, which only a node's own console has."""
        from hansa.deployment.outputs.own_comparison import get_comparison

        if self._is_guest or self.kind != "node":
            return OwnComparison("none")
        try:
            return get_comparison(self._home, run)
        except HansaError:  # the rest of a run's page needs no running node
            return OwnComparison("none")

    def request_comparison(self, run: str) -> None:
        """Have the node begin that comparison. Raises as :meth:`list_requests` does."""
        from hansa.deployment.outputs.own_comparison import request_comparison

        if not self.may_decide or self.kind != "node":
            raise NotAuthorized("only a node's owner and its approvers may have it train a model")
        request_comparison(self._home, self.credentials, run)

    def list_refused(self) -> tuple[RefusedRun, ...]:
        """Return the requests that the node has recently refused. Raises as :meth:`list_requests` does."""
        from hansa.deployment.node import owner_socket
        from hansa.deployment.node.refusals.messages import ListRefused, RefusedList

        self._require_owner()
        return owner_socket.ask(self._home, ListRefused(), RefusedList).runs

    def accept_change(self, run: str, digest: str) -> None:
        """Have the node apply the change with this digest, which admits a refused run.

        Raises:
            HansaError: the user is no administrator, the change is outdated, or the node cannot apply it.
        """
        from hansa.deployment.node import owner_socket
        from hansa.deployment.node.refusals.messages import AcceptChange
        from hansa.deployment.wire import api

        if not self.may_change_policy:
            raise NotAuthorized("only a node's administrator may change its policy")
        owner_socket.ask(self._home, AcceptChange(run, digest, self._officer), api.Done)

    def list_definitions(self) -> tuple[DefinitionApproval, ...]:
        """Return the definitions that are approved for later runs. Raises as :meth:`list_requests` does."""
        from hansa.deployment.guard.definitions.owner_messages import DefinitionList, ListDefinitions
        from hansa.deployment.node import owner_socket

        self._require_owner()
        return owner_socket.ask(self._home, ListDefinitions(), DefinitionList).approvals

    def approve_with_definitions(self, run: str) -> None:
        """Approve a run, and its definitions for later runs. Raises as :meth:`answer` does."""
        from hansa.deployment.guard.definitions.owner_messages import ApproveDefinitions
        from hansa.deployment.node.owner_messages import Approved

        self._decide(ApproveDefinitions(run, self._officer), Approved)

    def revoke_definitions(self, data: str, digest: str) -> None:
        """Revoke the approval of definitions for a dataset. Raises as :meth:`answer` does."""
        from hansa.deployment.guard.definitions.owner_messages import RevokeDefinitions
        from hansa.deployment.wire import api

        self._decide(RevokeDefinitions(data, digest, self._officer), api.Done)

    def list_standing(self) -> tuple[StandingApproval, ...]:
        """Return the bundles that are approved for later runs. Raises as :meth:`list_requests` does."""
        from hansa.deployment.node import owner_socket

        self._require_owner()
        return owner_socket.list_standing(self._home)

    def approve_standing(self, run: str, runs: int | None, days: float | None, vary: tuple[str, ...]) -> None:
        """Approve a run, and its bundle for later runs. Raises as :meth:`answer` does."""
        from hansa.deployment.guard.standing.owner_messages import ApproveStanding, StandingList

        self._decide(ApproveStanding(run, runs, days, vary, self._officer), StandingList)

    def revoke_standing(self, run: str) -> None:
        """Revoke the approval of a bundle that was given with a run. Raises as :meth:`answer` does."""
        from hansa.deployment.guard.standing.owner_messages import RevokeStanding
        from hansa.deployment.wire import api

        self._decide(RevokeStanding(run, self._officer), api.Done)

    def _decide(self, request: Message, answer: type[Message]) -> None:
        """Send the node a request that only an approver may make."""
        from hansa.deployment.node import owner_socket

        self._require_owner()
        if not self.may_decide:
            raise NotAuthorized("an auditor may read requests and approvals, but not decide on them")
        owner_socket.ask(self._home, request, answer)

    def list_releases(self, prefix: str = "") -> tuple[PendingRelease, ...]:
        """Return the results that wait or are withheld. Raises as :meth:`list_requests` does."""
        from hansa.deployment.guard.release.owner_messages import ListReleases, ReleaseList
        from hansa.deployment.node import owner_socket

        self._require_owner()
        return owner_socket.ask(self._home, ListReleases(prefix), ReleaseList).releases

    def answer_release(self, run: str, *, release: bool, reason: str = "") -> None:
        """Release a result, or withhold it with a reason that its submitter sees. Raises as :meth:`answer` does."""
        from hansa.deployment.guard.release.owner_messages import AnswerRelease
        from hansa.deployment.node import owner_messages, owner_socket

        self._require_owner()
        if not self.may_decide:
            raise NotAuthorized("an auditor may read results, but not release or withhold them")
        owner_socket.ask(self._home, AnswerRelease(run, release, reason, user=self._officer), owner_messages.Approved)

    def has_log(self, run: str) -> bool:
        """Return whether this is the console of a node at which a run has launched a program."""
        return self.may_decide and self.kind == "node" and (self._home / LOG_FOLDER / run).is_dir()

    def read_log(self, run: str) -> PendingLog:
        """Return the log of a run's program at this node. Raises as :meth:`list_requests` does."""
        from hansa.deployment.guard.release.owner_messages import PendingLog, ShowLog
        from hansa.deployment.node import owner_socket

        self._require_log_reader()
        return owner_socket.ask(self._home, ShowLog(run), PendingLog)

    def release_log(self, run: str, digest: str) -> None:
        """Release the log that had this digest when it was shown. Raises as :meth:`answer` does."""
        from hansa.deployment.audit_log.decisions import is_log_released
        from hansa.deployment.audit_log.reader import LOG_FILE
        from hansa.deployment.guard.release.owner_messages import AnswerLog
        from hansa.deployment.node import owner_messages, owner_socket

        self._require_log_reader()
        if is_log_released(self._home / LOG_FILE, run, digest):
            raise ConfigError(
                f"the audit log already records the release of this log; to send it again, run: hansa release {run} --log"
            )
        owner_socket.ask(self._home, AnswerLog(run, digest, user=self._officer), owner_messages.Approved)

    def _require_log_reader(self) -> None:
        if not self.may_decide:
            raise NotAuthorized("a log may quote the data, so only the node's owner and its approvers may read it")

    def _require_owner(self) -> None:
        if self._is_guest:
            raise NotAuthorized("only a node's owner may approve or reject runs, at that node's console")


def _may(kind: str, verb: str, resource: str) -> bool:
    """Return whether a kind of member may apply a verb to a federation-wide object, where its name does not matter."""
    from hansa.deployment.hub.authorization import Resource, may

    return may(kind, "member", verb, Resource(resource))
