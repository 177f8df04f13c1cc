"""What a script must know of the run's model besides the exchanged tensors.

Parties exchange a flat vector of trainable tensors and running statistics. The description adds how they are nested, which
are tied, and which other tensors the model has. It is stored in ``Layout.frozen``, so it travels with the model, and is
empty for a flat model without other tensors.
"""

from __future__ import annotations

import base64
import json
from collections.abc import Callable, Mapping
from dataclasses import asdict, dataclass, field
from typing import Any, Final, NamedTuple, final

import numpy as np

from hansa.client import trees
from hansa.client.adapters import describe_adapters
from hansa.client.frozen import compute_sketch, has_values
from hansa.client.state import choose_roles
from hansa.client.tensors import EXCHANGED_ROLES, ModelView, get_dtype, is_float, is_torch, to_array

_MAGIC: Final = b"hansa.script-model/1\n"
_MAX_VALUE_BYTES: Final = 1 << 16
"""The limit on the values that a description holds, because it is sent in every round."""


@final
@dataclass
class UnsentTensor:
    """A tensor of the model that is not exchanged.

    Args:
        role: ``"frozen"``, ``"constant"`` or ``"counter"``.
        shape, dtype: those of its array.
        values: its initial values in Base64; None if the description has no room for them.
        sketch: that of a frozen floating-point tensor.
        is_random: whether the initial model draws it at random, which says nothing about what the parties should hold.
        is_number: whether it is a plain Python number.
    """

    role: str
    shape: list[int]
    dtype: str
    values: str | None = None
    sketch: dict[str, Any] | None = None
    is_random: bool = False
    is_number: bool = False

    def read(self) -> Any:
        """Return the initial values, which the description must hold."""
        assert self.values is not None
        array = np.frombuffer(base64.b64decode(self.values), self.dtype).reshape(self.shape)
        return array.item() if self.is_number else array.copy()


@final
@dataclass
class Description:
    """The description of a model.

    Args:
        structure: see :func:`hansa.client.trees.encode_structure`; None for a flat dict.
        unsent: the tensors that are not exchanged, by name.
        is_torch: whether the initial model holds torch tensors.
        seed: the seed with which the plan's ``initial`` built the model, if a script may have to repeat that.
        adapters: see :func:`hansa.client.adapters.describe_adapters`.
    """

    structure: Any = None
    unsent: dict[str, UnsentTensor] = field(default_factory=dict)
    is_torch: bool = False
    seed: int | None = None
    adapters: dict[str, Any] = field(default_factory=dict)

    @classmethod
    def decode(cls, encoded: bytes) -> Description:
        """Invert :meth:`encode`. The fingerprint of another learner gives an empty description."""
        if not encoded.startswith(_MAGIC):
            return cls()

        fields = json.loads(encoded.removeprefix(_MAGIC))
        unsent = {name: UnsentTensor(**entry) for name, entry in fields.pop("unsent").items()}
        if isinstance(fields.get("is_torch"), dict):
            fields |= {"adapters": fields["is_torch"]["adapters"], "is_torch": True}
        return cls(**fields, unsent=unsent)

    def encode(self) -> bytes:
        """Return the description as ASCII text."""
        has_ties = any(path != name for path, name in self.list_names().items())
        if not (self.unsent or self.is_nested or has_ties or self.adapters):
            return b""

        # Model files store this text, and compare it as a fingerprint. In their format, is_torch also holds the adapters.
        fields = asdict(self)
        adapters = fields.pop("adapters")
        if adapters:
            fields["is_torch"] = {"adapters": adapters}
        return _MAGIC + json.dumps(fields, separators=(",", ":"), default=str).encode()

    @property
    def is_nested(self) -> bool:
        """Whether the model is more than a dict from names to tensors."""
        if self.structure is None:
            return False
        if "dict" not in self.structure:
            return True
        return not all(isinstance(key, str) and isinstance(child, str) for key, child in self.structure["dict"])

    def list_names(self) -> dict[str, str]:
        """Return the name of the tensor at each path."""
        return {} if self.structure is None else trees.list_names(self.structure)

    def add_unsent(self, tensors: Mapping[str, tuple[Any, str]]) -> None:
        """Record tensors, each given with its role. The smallest keep their values, as far as there is room."""
        room = _MAX_VALUE_BYTES
        for name in sorted(tensors, key=lambda name: int(np.prod(np.shape(tensors[name][0])))):
            tensor, role = tensors[name]
            entry = UnsentTensor(role, list(np.shape(tensor)), get_dtype(tensor))
            self.unsent[name] = entry
            if not has_values(tensor):
                continue

            array, _ = to_array(tensor)
            entry.dtype = array.dtype.name
            entry.is_number = isinstance(tensor, (int, float))
            if role == "frozen" and is_float(tensor):
                entry.sketch = compute_sketch(tensor)
            if array.nbytes <= room:
                room -= array.nbytes
                entry.values = base64.b64encode(array.tobytes()).decode()


class Snapshot(NamedTuple):
    """A model's exchanged arrays, the names of the running statistics among them, and its description."""

    arrays: dict[str, Any]
    statistics: list[str]
    description: Description


def take_snapshot(model: ModelView, override: Callable[[str], str | None] = lambda _: None) -> Snapshot:
    """Return a model as an initial one. ``override`` returns the role that the plan gives a tensor, if any."""
    with model.gathered():
        tensors = model.list_tensors()
        holds_torch = any(is_torch(tensor.value) for tensor in tensors.values())
        description = Description(model.encode_structure(), is_torch=holds_torch, adapters=describe_adapters(model))

        roles = choose_roles(tensors)
        exchanged: dict[str, dict[str, Any]] = {role: {} for role in EXCHANGED_ROLES}
        unsent = {}
        for name, (tensor, _) in tensors.items():
            # Only whether a tensor is exchanged is decided here. The learner applies the remaining overrides.
            own_role = roles[name]
            role = override(name) or own_role
            if role == "local" or (role in exchanged) == (own_role in exchanged):
                role = own_role
            elif not is_float(tensor):
                role = "counter"

            if role in exchanged:
                exchanged[role][name] = to_array(tensor)[0].copy()  # a factory may reuse its tensors
            else:
                unsent[name] = (tensor, role)

        description.add_unsent(unsent)

    return Snapshot(exchanged["trainable"] | exchanged["statistic"], list(exchanged["statistic"]), description)


def save_initial_model(path: str, snapshot: Snapshot) -> None:
    """Write a model as a file for ``[inputs] model``."""
    arrays = snapshot.arrays
    dtype = "float64" if any(array.dtype == np.float64 for array in arrays.values()) else "float32"
    layout: dict[str, Any] = {
        "names": list(arrays),
        "shapes": [array.shape for array in arrays.values()],
        "dtype": dtype,
        "buffers": sorted(snapshot.statistics),
        "frozen": snapshot.description.encode().hex(),
    }

    # The layout lists each statistic that is not a finite float under its dtype; see hansa.core.encoded_tensors.
    for name in snapshot.statistics:
        if not is_float(arrays[name]) or not np.isfinite(arrays[name]).all():
            layout.setdefault("groups", {}).setdefault(arrays[name].dtype.name, []).append(name)

    from safetensors.numpy import save_file

    arrays = {name: array.astype(dtype, copy=False) if is_float(array) else array for name, array in arrays.items()}
    save_file(arrays, path, {"hansa.layout": json.dumps(layout)})
