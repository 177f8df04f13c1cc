"""The parties' personalized models in a run folder.

Most follow from the states in ``states.bin``. Those that do not, because they are fine-tuned on a party's examples or
are a party's result, have a file ``personal-PARTY.safetensors``. A folder fetched on a node has ``personal.safetensors``,
except after transfer learning, where the host's file has the same name as in a simulation.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from itertools import islice
from pathlib import Path
from typing import Final, Protocol, runtime_checkable
from urllib.parse import quote

from hansa.artifacts import model_file, party_states
from hansa.config import schema
from hansa.core.learner import Learner
from hansa.core.message import Message
from hansa.core.params import Params
from hansa.core.protocol import Role
from hansa.data.signature.signature import Signature
from hansa.plan import Plan

FETCHED: Final = "personal.safetensors"
PATTERN: Final = "personal-*.safetensors"
_PROBED_PARTIES: Final = 3
"""The number of parties whose states :func:`has_any` tries, since assembling a model for each would take long."""


@runtime_checkable
class HoldsModel(Protocol):
    """A server's saved state."""

    @property
    def params(self) -> Params:
        """The global model."""
        ...

    @property
    def round(self) -> int:
        """The last round."""
        ...


@runtime_checkable
class HoldsOwnModel(Protocol):
    """A party's result that is a whole model, whatever the plan's learner."""

    def to_model(self) -> tuple[Learner, Params, Signature] | None:
        """Return the model; None if this party has none."""
        ...


def write_result(folder: Path, party: str, result: object) -> Path | None:
    """Write the model in a party's result as a file that predicts by itself; return None if the result holds none."""
    model = result.to_model() if isinstance(result, HoldsOwnModel) else None
    if model is None:
        return None

    learner, params, signature = model
    metadata = {model_file.PARTY: party}
    metadata |= model_file.serialize_signature(signature)
    metadata |= model_file.serialize_learner({"learner": schema.write(learner, defaults=True)})

    path = get_path(folder, party)
    model_file.write(path, params, metadata=metadata)
    return path


def get_path(folder: Path, party: str) -> Path:
    """Return the file of a party's personalized model in a simulated run's folder."""
    return folder / PATTERN.replace("*", quote(party, safe=""))


def find_file(folder: Path, party: str) -> Path | None:
    """Return the file that holds a party's personalized model, if the folder has one."""
    if get_path(folder, party).is_file():
        return get_path(folder, party)

    # A fetched file names its party in its metadata. A personalized model that names none counts as
    # this party's. The main model file counts only if it names the party, as that of a peer does.
    for path, default_party in ((folder / FETCHED, party), (folder / model_file.FILE, "")):
        if path.is_file() and model_file.read_metadata(path).get(model_file.PARTY, default_party) == party:
            return path

    return None


def find_only_owner(folder: Path) -> str:
    """Return the party whose own model is the only model file in a folder; empty if there is no such party."""
    files = [*folder.glob(PATTERN), *folder.glob(FETCHED)]
    if len(files) != 1 or (folder / model_file.FILE).is_file():
        return ""
    return model_file.read_metadata(files[0]).get(model_file.PARTY, "")


def find_server_state(states: Mapping[str, Message]) -> HoldsModel | None:
    """Return the state that holds the global model."""
    for state in states.values():
        if isinstance(state, HoldsModel):
            return state
    return None


def assemble(roles: Iterable[Role], states: Mapping[str, Message], party: str) -> Params | None:
    """Combine the global model with a party's saved state; None if that gives no personalized model."""
    state = states.get(party)
    server_state = find_server_state(states)
    if server_state is None:
        return None

    # The party's role is the one that saves this class of state. Its `personal` function builds the model.
    for role in roles:
        if role.personal is not None and role.saves is type(state):
            return role.personal(server_state, state)

    return None


def load(folder: Path, plan: Plan, party: str) -> Params | None:
    """Return a party's personalized model from a run folder; None if it has none there."""
    path = find_file(folder, party)
    if path:
        return model_file.read(path)

    roles = plan.protocol.roles(plan.learner, plan.aggregation).values()
    return assemble(roles, _read_states(folder, roles), party)


def has_any(folder: Path, plan: Plan) -> bool:
    """Return whether the parties of the run in a folder have models of their own."""
    roles = plan.protocol.roles(plan.learner, plan.aggregation).values()
    if (folder / FETCHED).is_file():
        return True

    for role in roles:
        is_peer_with_model = role.peers and role.result is Params
        if role.tuned or is_peer_with_model:  # A tuned role fine-tunes the model at each party.
            return True

    # Otherwise it depends on the saved states, so try to assemble the models of the first few parties.
    states = _read_states(folder, roles)
    personal_state_classes = [role.saves for role in roles if role.personal is not None]
    parties = (party for party, state in states.items() if type(state) in personal_state_classes)
    return any(assemble(roles, states, party) is not None for party in islice(parties, _PROBED_PARTIES))


def _read_states(folder: Path, roles: Iterable[Role]) -> Mapping[str, Message]:
    """Return the parties' saved states; none if the folder has none, or no role could build a model from them."""
    if not (folder / party_states.FILE).is_file() or all(role.personal is None for role in roles):
        return {}
    return party_states.read(folder, [kind for role in roles for kind in role.state_kinds]).states
