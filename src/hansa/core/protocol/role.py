"""A role: one program of a protocol, with the messages that it accepts and what else a runtime must know to run it."""

from __future__ import annotations

from collections.abc import Callable, Collection, Coroutine, Iterable, Mapping
from dataclasses import dataclass, field, replace
from typing import Any, Final, Literal, TypeAlias

from hansa.core.examples import Examples
from hansa.core.extra_tensors import Payload
from hansa.core.message import Message
from hansa.core.params import Params
from hansa.core.party import Party
from hansa.core.rng import Key

RowDependence: TypeAlias = Literal["state", "journal", "none"]
"""What would be wrong if a party's rows changed during a run.

``state``: a checkpoint, its own or another party's. It may hold a value for each row, or a sum that later sums must match.
``journal``: only the steps of an unfinished program, which a restart replays. A new attempt at the run may use other rows.
``none``: nothing. A model's weights, for example, are a valid start for training on any rows.
"""

UPDATES: Final = "model updates"
TEST_METRICS: Final = "the model's metrics on its test rows, and the number of those rows"
"""Two summands that a privacy statement completes, because the plan's other parts decide what they include."""


@dataclass(frozen=True)
class Role:
    """A role's program, and what the runtime needs to know about it.

    Args:
        program: the coroutine function.
        receives: each message class that the program accepts, with the roles allowed to send it. The runtime rejects
            all other messages before they reach the program.
        starts: whether the program starts with the run. Otherwise each message in ``invitations`` starts it once.
        invitations: the message classes that start the program. Any other message that finds no running program is
            dropped as late.
        multi_party: whether any number of parties have this role. Otherwise exactly one does, and is named after it.
        owns_data: whether the role's parties own data.
        peers: whether the role's parties message each other. In a deployment they can do so only if this is set.
        verifies_signatures_of: the roles whose signatures the program verifies, in addition to those it receives messages from.
        separate_from: the roles that must not share a machine with this one.
        saves: the class of the program's saved state, or None.
        result: the class of the program's result, which may also be of a subclass; None if it has none.
        ends_run: whether the run ends once all such programs have returned; None defaults to ``starts``. The other
            programs are then stopped, so such a program must wait for a reply to its last message.
        continuous: whether the program may save while contributions are in flight or unread, as an asynchronous server
            does. The simulator then stores each update separately, not as a row of its batch, so that a resumed run
            computes identical sums.
        best: maps the last saved state and sample examples to the best model, or to None if none was evaluated.
        personal: maps the last saved states of the server (None without a global model) and of a party to that party's
            personalized model, or to None.
        tuned: maps the server's last saved state, a party's examples and its ``"tune"`` key for that round to the
            party's fine-tuned model. None if parties do not fine-tune.
        payload: what the role's parties contribute to a round, if it includes extra tensors.
        anonymous: whether the role's parties are devices. Only a simulation runs its program. In a deployment the role has
            no parties, and the roles that receive its messages get :attr:`hansa.core.party.Party.device_intake` instead.
        also_saves: further classes of saved state, for a program that runs other steps before its own.
        row_dependence: for a role that owns data, what is valid only for the rows from which it was computed; see
            :data:`RowDependence`. The runtimes refuse to continue from that on another version of the data.
        saves_model: whether the field ``params`` of a saved state is the model that the program would return after the
            state's ``round``. A run that ends early then leaves that model.
        summands: by sending role, what the messages of an aggregation carry to this role, in a few plain words each.
            Without an entry they carry :data:`UPDATES`.
        reports: whether the program, if it starts with the run, sends progress reports to the run's owner.
    """

    program: Callable[[Party], Coroutine[Any, Any, Any]]
    receives: Mapping[type[Message], tuple[str, ...]]
    starts: bool = False
    invitations: tuple[type[Message], ...] = ()
    multi_party: bool = False
    owns_data: bool = False
    peers: bool = False
    verifies_signatures_of: tuple[str, ...] = ()
    separate_from: tuple[str, ...] = ()
    saves: type[Message] | None = None
    result: type[Params] | type[Message] | None = None
    ends_run: bool | None = None
    continuous: bool = False
    best: Callable[[Any, Examples], Params | None] | None = None
    personal: Callable[[Any, Any], Params | None] | None = None
    tuned: Callable[[Any, Examples, Key], Params] | None = None
    payload: Payload | None = field(default=None, kw_only=True)
    anonymous: bool = field(default=False, kw_only=True)
    also_saves: tuple[type[Message], ...] = field(default=(), kw_only=True)
    row_dependence: RowDependence = field(default="state", kw_only=True)
    saves_model: bool = field(default=False, kw_only=True)
    summands: Mapping[str, tuple[str, ...]] = field(default_factory=dict, kw_only=True)
    reports: bool = field(default=True, kw_only=True)

    @property
    def state_kinds(self) -> tuple[type[Message], ...]:
        """Every class that the program's saved state may have."""
        return self.also_saves if self.saves is None else (self.saves, *self.also_saves)

    def list_summands(self, sender: str) -> tuple[str, ...]:
        """Return what the role ``sender`` contributes to this role's sums; nothing if it takes part in none."""
        contributes = any(kind.summand_form and sender in senders for kind, senders in self.receives.items())
        return self.summands.get(sender, (UPDATES,)) if contributes else ()


def find_row_dependence(roles: Collection[Role]) -> RowDependence:
    """Return the strongest dependence on its rows that a data owner among a protocol's roles has."""
    declared = {role.row_dependence for role in roles if role.owns_data}
    if declared <= {"none"}:
        return "none"

    has_checkpoints = any(role.state_kinds for role in roles)
    return "state" if "state" in declared and has_checkpoints else "journal"


def list_result_messages(roles: Iterable[Role]) -> list[type[Message]]:
    """Return the message classes that the results of these roles can have, for decoding them."""
    declared = [role.result for role in roles if role.result is not None and issubclass(role.result, Message)]
    return [*declared, *(variant for kind in declared for variant in _list_variants(kind))]


def _list_variants(kind: type[Message]) -> list[type[Message]]:
    """Return the direct and indirect subclasses of a message class that have a tag of their own."""
    variants = []
    for subclass in kind.__subclasses__():
        if subclass.tag != kind.tag:
            variants += [subclass, *_list_variants(subclass)]
    return variants


def accept_messages(role: Role, kinds: Iterable[type[Message]], sender: str) -> Role:
    """Return a role that also receives some kinds of messages from the role ``sender``."""
    added = {kind: tuple(dict.fromkeys((*role.receives.get(kind, ()), sender))) for kind in kinds}
    return replace(role, receives={**role.receives, **added})


def accept_sum(role: Role, kinds: Iterable[type[Message]], sender: str, summand: str) -> Role:
    """Return a role that also adds up ``summand``, which the role ``sender`` contributes in messages of ``kinds``."""
    summands = {**role.summands, sender: (*role.list_summands(sender), summand)}
    return replace(accept_messages(role, kinds, sender), summands=summands)


def sent_by(*roles: str, kinds: Iterable[type[Message]]) -> dict[type[Message], tuple[str, ...]]:
    """Return the entries of :attr:`Role.receives` that accept ``kinds`` from parties of ``roles``."""
    return dict.fromkeys(kinds, roles)
