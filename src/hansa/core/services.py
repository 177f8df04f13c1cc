"""The registry's counterpart for what no plan names: the functions that a package calls, but may not import.

Those are the functions of an optional part, and a parser in ``hansa.migrations`` that ``hansa.core`` needs.

The core declares a service with its type, and the part registers the implementation. Only the part imports the other, and
mypy checks both sides::

    # in the core
    CHECK: Final[Service[Callable[[Path], str]]] = Service("hansa.fleet.diagnostics")
    check = CHECK.load()

    # at the end of hansa/fleet/diagnostics.py
    CHECK.provide(check)
"""

from __future__ import annotations

from importlib import import_module
from typing import final


@final
class Service[T]:
    """A function, or a dataclass of functions, that an optional part provides.

    Args:
        provider: the module that calls :meth:`provide` when it is imported.
    """

    def __init__(self, provider: str) -> None:
        self.provider = provider
        self._implementation: T | None = None

    def provide(self, implementation: T) -> None:
        """Register the implementation."""
        self._implementation = implementation

    def load(self) -> T:
        """Import the provider, and return its implementation.

        Raises:
            MissingPart: this installation lacks the provider's part.
        """
        if self._implementation is None:
            # A node's allowlist does not cover this import, so it must not reach another package.
            submodule = self.provider.removeprefix("hansa.")
            import_module(f"hansa.{submodule}")

        assert self._implementation is not None, f"{self.provider} does not provide its service"
        return self._implementation
