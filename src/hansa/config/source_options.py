"""Who decides each option of each source: the data's owner, or the plan.

This is the one declaration. An option that it does not list is :attr:`Use.MATCHED`, so a node never ignores a new one.
"""

from __future__ import annotations

from collections.abc import Mapping
from enum import Enum, auto
from pathlib import PurePath
from typing import Any, Final

from hansa.config.checkpoints.names import split_digest
from hansa.config.plan_files import looks_like_path
from hansa.config.source_strings import TABLE_SCHEMES


class Use(Enum):
    """What a node does with an option in a plan's source."""

    OWNER = auto()
    """It locates or parses the submitter's own files, so the node reads only its binding's."""
    ENCODES = auto()
    """It says how rows become examples, so it replaces the binding's."""
    COMPLETES = auto()
    """It may depend on how the values are stored, so it applies unless the binding contradicts it."""
    SELECTS = auto()
    """It chooses, weights or labels rows. Unless it is a definition, it completes a binding only if the policy allows."""
    EXCLUDES = auto()
    """It names columns that are no features, in addition to the binding's."""
    LOADS = auto()
    """It names code or a model, so it completes a binding only if the policy lists that."""
    MATCHED = auto()
    """It could uncover what the owner does not offer, so the binding must have the same value."""


def _declare(**names_by_use: str) -> dict[str, Use]:
    return {name: Use[use.upper()] for use, names in names_by_use.items() for name in names.split()}


_TABLE: Final = _declare(
    owner="test columns tables decimal thousands na_values keep_default_na parse_dates date_format codebook_mismatch header"
    " delimiter encoding skiprows sheet n_features zero_based value_labels catalog query query_file table",
    encodes="encode categories drop_first missing standardize task positive_class",
    selects="target threshold event event_value competing_value horizon exposure split_by weight",
    excludes="drop ids party",
    matched="person codebook study features",
)
USES: Final[Mapping[str, Mapping[str, Use]]] = {
    **dict.fromkeys(TABLE_SCHEMES, _TABLE),
    "folder": _declare(
        owner="test corrupt codebook_mismatch",
        encodes="size channels normalize mean std augment",
        loads="transform test_transform",
        matched="classes codebook",
    ),
    "text": _declare(
        owner="test format encoding delimiter skiprows codebook_mismatch",
        encodes="max_length",
        completes="person",
        selects="task",
        loads="tokenizer",
        matched="text label prompt response messages classes codebook",
    ),
    "npz": _declare(
        owner="x_test y_test party", encodes="shape standardize", completes="scale", matched="x y split_by weight"
    ),
    "hf": _declare(
        owner="split test config party", encodes="shape standardize", completes="scale", matched="x y split_by"
    ),
    "sklearn": _declare(encodes="shape standardize", matched="split_by"),
    "partition": {},
}
"""The options of each scheme that Hansa reads itself. Those of any other scheme are arguments of somebody's own code."""

RECIPES: Final[Mapping[str, Mapping[str, Any]]] = {
    "folder": {
        "size": 224,
        "channels": 3,
        "normalize": "none",
        "mean": (),
        "std": (),
        "transform": None,
        "test_transform": None,
    },
    "text": {"tokenizer": "", "max_length": None},
}
"""The options that turn a new image or text into a model's input, with their defaults."""
UNNAMED_OBJECT: Final = "(a Python object)"
"""What a recipe records of a transform or tokenizer that has no name."""


def get_use(scheme: str, option: str, value: object) -> Use:
    """Return what a node does with an option.

    >>> get_use("folder", "size", 8), get_use("loader", "data_dir", "scans"), get_use("loader", "crop", 8)
    (<Use.ENCODES: 2>, <Use.OWNER: 1>, <Use.MATCHED: 7>)
    """
    if scheme in USES:
        return USES[scheme].get(option, Use.MATCHED)
    return Use.OWNER if option == "test_split" or looks_like_path(option, value) else Use.MATCHED


def format_value(value: object) -> str:
    """Return an option's value as a source string spells it."""
    if isinstance(value, list | tuple):
        return ",".join(map(str, value))
    return "" if value is None else str(value)


def describe_recipe(scheme: str, options: Mapping[str, Any]) -> dict[str, str]:
    """Return how a source prepares an image or a text, as a model's signature stores it.

    >>> describe_recipe("text", {"tokenizer": "/home/ada/bert", "format": "csv"})
    {'scheme': 'text', 'tokenizer': 'bert'}
    """
    recipe = {"scheme": scheme}
    for option, default in RECIPES[scheme].items():
        value = options.get(option, default)
        text = UNNAMED_OBJECT if callable(value) else format_value(value)

        # A model file is made to be shared, so it must not show the folders of the machine that wrote it.
        if option == "tokenizer":
            text, _ = split_digest(text)
        if option == "tokenizer" and is_explicit_path(text):
            text = PurePath(text).name
        if text:
            recipe[option] = text
    return recipe


def is_explicit_path(name: str) -> bool:
    """Return whether a tokenizer's name can only be a folder, and not a model on the Hugging Face Hub."""
    return PurePath(name).is_absolute() or name.startswith((".", "~"))
