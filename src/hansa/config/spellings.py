"""The former spellings of plan names and settings. Both spellings are valid; users are shown only the standard one.

The former spelling is the canonical one: plan digests, canonical plan text, stored records and ``--json`` output keep it, so
digests do not change and older nodes can read every plan. Entries are therefore never edited or removed.

To rename a protocol or stage, change its key in the registry and add it to :data:`NAMES`. To rename a setting, rename the field, add
it to :data:`COMPONENTS` and decorate the class with :func:`~hansa.config.aliases.accepts_former_spellings`.
"""

from __future__ import annotations

import difflib
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any, Final, final

from hansa.errors import nearest


@final
@dataclass(frozen=True)
class Renames:
    """The renames within one class, each from the standard spelling to the former one.

    Args:
        table: the canonical registered name of the class, or the key of its table in a file.
        settings: the renamed fields.
        values: the renamed values, by the standard spelling of their field.
        methods: the renamed methods.
        class_name: the former name of the class, where output that programs read contains it.
    """

    table: str = ""
    settings: Mapping[str, str] = field(default_factory=dict)
    values: Mapping[str, Mapping[str, str]] = field(default_factory=dict)
    methods: Mapping[str, str] = field(default_factory=dict)
    class_name: str = ""

    def former(self, setting: str) -> str:
        """Return the former spelling of a setting given in either spelling."""
        return self.settings.get(setting, setting)

    def standard(self, setting: str) -> str:
        """Return the standard spelling of a setting given in either spelling."""
        return _standard(self.settings, setting)

    def former_value(self, setting: str, value: Any) -> Any:
        """Return the former spelling of a setting's value."""
        if isinstance(value, str):
            return self.values.get(self.standard(setting), {}).get(value, value)
        return value

    def standard_value(self, setting: str, value: Any) -> Any:
        """Return the standard spelling of a setting's value."""
        if isinstance(value, str):
            return _standard(self.values.get(self.standard(setting), {}), value)
        return value

    def suggest(self, setting: str, known: Iterable[str]) -> str:
        """Return the end of an error about an unknown setting; a typo in a former spelling suggests the standard one."""
        return suggest(setting, {name: self.standard(name) for name in known})


NAMES: Final[Mapping[str, Mapping[str, str]]] = {
    "protocols": {
        "psi": "align",
        "unbalanced_psi": "publish_ids",
        "mpc_regression": "shared_regression",
        "split_learning": "split_network",
        "feature_selection": "column_selection",
        "d_psgd": "dpsgd",
    },
    "stages": {
        "verifiable_sum": "proven_sum",
        "local_gaussian": "gaussian_each",
        "local_laplace": "laplace_each",
        "fltrust": "fl_trust",
        "powersgd": "low_rank",
        "signsgd": "one_bit",
    },
}
"""By registry group, the former spelling of each renamed entry."""

_TREES: Final = {"min_samples_leaf": "least_rows", "min_split_gain": "least_gain"}
_SPLIT_LEARNER: Final = Renames(methods={"loss_and_grad": "loss_and_slope"})

COMPONENTS: Final[Mapping[str, Renames]] = {
    "Analysis": Renames("analysis", {"min_rows": "least_rows"}),
    "BoostedTrees": Renames("boosted_trees", _TREES),
    "Deployment": Renames("deployment", {"min_parties": "least", "join_timeout": "within"}),
    "FeatureSelection": Renames(
        "column_selection",
        {"min_information_value": "least_value", "max_vif": "most_inflation", "min_bin_share": "least_share"},
        class_name="ColumnSelection",
    ),
    "GradientBoosting": Renames("trees", {**_TREES, "top_rate": "top", "other_rate": "other"}),
    "InformationValue": Renames("information_value", {"min_bin_share": "least_share"}),
    "Jax": _SPLIT_LEARNER,
    "Limits": Renames(settings=_TREES),
    "MPCRegression": Renames(class_name="SharedRegression"),
    "NetworkLearner": _SPLIT_LEARNER,
    "Policy": Renames(
        "policy",
        {
            "min_parties": "least_parties",
            "min_intersection": "least_common",
            "min_rows": "least_rows",
            "max_rounds": "most_rounds",
            "max_deadline": "most_deadline",
            "max_delta": "largest_delta",
            "max_queries": "most_queries",
            "max_epsilon": "largest_epsilon",
            "max_rows_per_day": "most_rows_a_day",
        },
    ),
    "PredictionService": Renames("prediction_service", {"max_rows_per_day": "rows_a_day"}),
    "PSI": Renames("align", {"min_intersection": "least"}, {"method": {"ecdh": "multiplication"}}, class_name="Align"),
    "SplitLearning": Renames("split_network", {"pipeline_depth": "ahead"}, class_name="SplitNetwork"),
    "Torch": _SPLIT_LEARNER,
    "UnbalancedPSI": Renames(class_name="PublishIds"),
}
"""The renames of Hansa's classes, by class name."""

NONE: Final = Renames()


def renames_of(kind: Any) -> Renames:
    """Return the renames of a decorated class or of its subclass; none for any other."""
    renames: Renames = getattr(kind, "__hansa_renames__", NONE)
    return renames


def suggest(name: str, standard: Mapping[str, str]) -> str:
    """Return :func:`~hansa.errors.nearest` over both spellings, naming only standard ones.

    Args:
        name: the unknown name.
        standard: the standard spelling of each known name.
    """
    close = difflib.get_close_matches(name, {*standard, *standard.values()}, n=1)
    return nearest(standard.get(close[0], close[0]) if close else name, set(standard.values()))


def given_twice(standard: str, former: str) -> str:
    """Return the error message for a setting that is given in both spellings."""
    return f"'{standard}' and '{former}' are two spellings of one setting; remove '{former}'"


def _standard(renames: Mapping[str, str], name: str) -> str:
    return next((standard for standard, former in renames.items() if former == name), name)
