"""Methods, attributes and series of 0.1.0 whose successors behave differently, or that have none.

Each ``adapt_*`` function patches the current module that it is given. Constructing a ``Computed`` installs it on its
class, so the result need not be kept.
"""

from __future__ import annotations

import copy
import inspect
from collections.abc import Container, Iterable, Sequence
from functools import wraps
from pathlib import Path
from types import ModuleType
from typing import Any

from hansa._compat.importer import warn_deprecated
from hansa._compat.v0_1.renames import Computed, Function, add_method, resolve
from hansa._compat.v0_1.tables import SERIES


def weights_of(graph: Sequence[Sequence[int]], peer: int) -> dict[int, float]:
    """Return the Metropolis-Hastings weights of a peer's neighbours in an undirected graph, and its own weight last."""
    weights: dict[int, float] = resolve("hansa.decentralized:Meeting")(graph, graph).weights(peer)
    return weights


def adapt_federated_data(module: ModuleType) -> None:
    """Restore ``FederatedData.skew()``."""

    def skew(self: object) -> Any:
        return resolve("hansa.data.skew:measure")(self)

    add_method(module.FederatedData, "skew", skew, "hansa.data.skew.measure(data)")


def adapt_cyclic(module: ModuleType) -> None:
    """Restore ``Cyclic.cohort``."""
    Computed(module.Cyclic, "cohort", lambda _: 1, "terms().cohort", on_class=True)


def adapt_torch(module: ModuleType) -> None:
    """Restore ``Torch.autocast_dtype``."""
    Computed(module.Torch, "autocast_dtype", lambda learner: module._PRECISIONS[learner.precision], "Torch.precision")


def adapt_run_folder(module: ModuleType) -> None:
    """Make ``RunFolder.write_checkpoint`` take a snapshot in one piece."""
    current = module.RunFolder.write_checkpoint

    @wraps(current)
    def write_checkpoint(*args: Any, **kwargs: Any) -> Any:
        if len(args) > 1 and isinstance(args[1], bytes | bytearray | memoryview):
            warn_deprecated("RunFolder.write_checkpoint(frame)", "write_checkpoint([frame])")
            args = (args[0], [args[1]], *args[2:])

        if "frame" in kwargs:
            kwargs["frame"] = [kwargs["frame"]]

        return current(*args, **kwargs)

    module.RunFolder.write_checkpoint = write_checkpoint


def adapt_pins(module: ModuleType) -> None:
    """Restore ``Pins.names()`` and ``Pins.forget()``."""

    def names(self: Any) -> tuple[str, ...]:
        return tuple(sorted(self._pins))

    def forget(self: Any, name: str) -> None:
        self._write({known: keys for known, keys in self._pins.items() if known != name})

    add_method(module.Pins, "names", names, "the keys of the JSON file of the pins")
    add_method(
        module.Pins, "forget", forget, "the JSON file of the pins: remove the entry while the machine is stopped"
    )


def adapt_database(module: ModuleType) -> None:
    """Restore ``Database.path``."""
    Computed(module.Database, "path", lambda database: Path(database.engine.name), "Database.engine.name")


def adapt_mailbox(module: ModuleType) -> None:
    """Restore ``Mailbox.crowded()``, which returned the reason that its successor raises."""

    def crowded(self: Any, peer: str, size: int, room: int, whole: bool) -> str:
        try:
            self.require_room(peer, size, room, whole)
        except resolve("hansa.errors:LinkError") as error:
            return str(error)
        return ""

    add_method(module.Mailbox, "crowded", crowded, "Mailbox.require_room, which raises LinkError")


def adapt_measured(module: ModuleType) -> None:
    """Give the result of ``Workers.measure()`` the fields of the ``DataShape`` that it used to be."""
    for name in module.DataShape.__struct_fields__:
        Computed(
            module.Measured, name, lambda measured, name=name: getattr(measured.shape, name), f"Measured.shape.{name}"
        )


def _with_default(wrapper: Function, current: Function) -> Function:
    """Return ``wrapper`` as the replacement of ``current``, but with its own signature, in which the last parameter is optional."""
    signature = inspect.signature(wrapper)
    wraps(current)(wrapper)  # After this, `inspect.signature` would report the signature of `current`.
    vars(wrapper)["__signature__"] = signature
    return wrapper


def adapt_spool(module: ModuleType) -> None:
    """Make ``checked`` of ``Draft`` and ``files`` of ``Spool.sweep`` optional."""
    current_init = module.Draft.__init__
    current_sweep = module.Spool.sweep

    def initialize(self: object, folder: Path, name: str, descriptor: int, checked: bool | None = None) -> None:
        if checked is None:
            warn_deprecated("Draft without checked", "checked=False")
        current_init(self, folder, name, descriptor, bool(checked))

    def sweep(self: Any, keep: Container[str], files: Iterable[str] | None = None) -> Any:
        if files is None:
            warn_deprecated("Spool.sweep(keep)", "sweep(keep, spool.files())")
        return current_sweep(self, keep, self.files() if files is None else files)

    module.Draft.__init__ = _with_default(initialize, current_init)
    module.Spool.sweep = _with_default(sweep, current_sweep)


def adapt_prometheus(module: ModuleType) -> None:
    """Serve each former counter of ``SERIES`` with the value of its successor."""
    current = module.Metrics.collect

    @wraps(current)
    def collect(self: object) -> list[Any]:
        families = list(current(self))
        for old, new in SERIES.items():
            successor = next(candidate for candidate in families if f"{candidate.name}_total" == new)
            family = copy.copy(successor)
            family.name = old.removesuffix("_total")
            family.documentation = f"Deprecated; use {new}."
            family.samples = [sample._replace(name=old) for sample in family.samples if sample.name == new]
            families.append(family)

        return families

    module.Metrics.collect = collect
