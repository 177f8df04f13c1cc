"""Whether each built-in component is stable or experimental, which follows from the evidence in its registry table.

``stability.toml`` has the evidence for the features that have no name in the registry.
``hansa list`` and the manual's page on maturity both read this module. It imports no component.
"""

from __future__ import annotations

import tomllib
from collections.abc import Mapping
from functools import cache
from importlib.resources import files
from typing import Final, Literal, final

import msgspec

from hansa.config import registry
from hansa.config.built_in_entries import COMPONENTS

Maturity = Literal["stable", "experimental"]
Oracle = Literal["outside", "definition", "own", "properties"]

FEATURES: Final = "features"
"""The group of the features that have no name in the registry, such as the console."""
WITH_CRASHES: Final = "crashes"
"""The value of ``network`` for what ``make protocols`` runs on separate processes, killing each role once."""
LOCAL: Final = "local"
"""The value of ``network`` for what does all its work on one machine."""

_ORACLE_SENTENCES: Final = {
    "outside": "Its results are tested against an outside oracle",
    "definition": "It is tested against a known result",
    "own": "Its results are tested only against a second implementation in Hansa",
    "properties": "It has no oracle, and its tests check only properties, such as this one",
}


@final
class Evidence(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """How one or more components were tested.

    Args:
        names: their names in the registry, or the title of a feature.
        oracle: the source of the expected results. It is ``"outside"`` for another project's code or published values,
            ``"definition"`` for a result that is known in advance or that a stable component gives, ``"own"`` for a
            second implementation in this project, and ``"properties"`` if the tests check only properties of the result.
        compared_with: what exactly the results were compared with.
        test: the test that compares them, as ``file::function`` below ``tests/``.
        network: the test that runs them over a network, :data:`WITH_CRASHES` or :data:`LOCAL`; empty if there is none.
        reservation: a sentence on what keeps them experimental, whatever the tests show.
        needs_published_variant: whether their defaults can use an unreviewed construction, which the plan's
            setting ``published_constructions_only`` replaces.
        shortfall: a sentence on why, at their defaults, they fail the test of usefulness in ``generated/usefulness``. That test
            requires every protocol and stage to pass, or else to have this sentence.
    """

    names: tuple[str, ...]
    oracle: Oracle
    compared_with: str
    test: str
    network: str = ""
    reservation: str = ""
    needs_published_variant: bool = False
    shortfall: str = ""

    @property
    def maturity(self) -> Maturity:
        """Stable if an independent oracle confirms the results, the network was tested, and no doubt remains."""
        has_independent_oracle = self.oracle in ("outside", "definition")
        if has_independent_oracle and self.network and not self.reservation and not self.shortfall:
            return "stable"
        return "experimental"

    @property
    def label(self) -> str:
        """The maturity, with the setting on which it depends."""
        if self.maturity == "stable" and self.needs_published_variant:
            return "stable with published_constructions_only"
        return self.maturity

    def explain(self) -> str:
        """Return the reasons for the maturity, in sentences."""
        sentences = [sentence for sentence in (self.reservation, self.shortfall) if sentence]
        if self.needs_published_variant:
            sentences.append("Without that setting, it can use a construction that no cryptographer has reviewed.")

        sentences.append(f"{_ORACLE_SENTENCES[self.oracle]}: {self.compared_with}.")

        if not self.network:
            sentences.append("No test requires it to run over a network.")
        elif self.network != LOCAL:
            sentences.append("A test runs it over a network.")

        return " ".join(sentences)


@cache
def load_evidence() -> Mapping[str, tuple[Evidence, ...]]:
    """Return the evidence for each registry group, and for :data:`FEATURES`."""
    text = files("hansa.config").joinpath("stability.toml").read_text(encoding="utf-8")
    tables = {group: _collect_evidence(group) for group in COMPONENTS} | tomllib.loads(text)
    return msgspec.convert(tables, dict[str, tuple[Evidence, ...]])


def _collect_evidence(group: str) -> list[dict[str, object]]:
    """Return each table of evidence in a group, with the names of all components that it covers."""
    tables = []
    for name, component in COMPONENTS[group].items():
        if isinstance(component.evidence, dict):
            covered = [other_name for other_name, other in COMPONENTS[group].items() if other.evidence == name]
            tables.append({**component.evidence, "names": [name, *covered]})
    return tables


def find_evidence(group: str, name: str) -> Evidence | None:
    """Return the evidence for a registry entry, or None if it comes from another package.

    >>> find_evidence("protocols", "fedavg").maturity
    'stable'
    """
    return _index_by_name(group).get(registry.normalize_name(name))


def list_stable(group: str) -> list[str]:
    """Return the names of a group's stable entries, which no plugin can take."""
    return [name for name, evidence in _index_by_name(group).items() if evidence.maturity == "stable"]


@cache
def _index_by_name(group: str) -> dict[str, Evidence]:
    return {name: evidence for evidence in load_evidence()[group] for name in evidence.names}
