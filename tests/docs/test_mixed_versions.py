"""The upgrade guide's tables of mixed versions cover every wire feature that a user can miss."""

import inspect
import re

import pytest

from docs.tools.mixed_versions import list_optional, list_required, read_entries, render_mixed_versions
from hansa.core.wire_features import WireFeature
from tests.docs.pages import ROOT

SOURCE = '''
class WireFeature(Enum):
    """The table."""

    # Required: by a plan.
    POSITIVE_CLASS = 6, "a plan with positive_class"
    REFIT = 6, "a label"
    """training ``again``"""

    # Optional in a run: if all have it.
    WITHIN_SITES = 6, "a label"
    """There is
    no score."""

    # Internal: speed.
    WORD_SUMS = 4, "a label"
'''


def test_each_section_gets_its_kind_of_row():
    entries = read_entries(SOURCE)
    assert list_required(entries) == [("0.7.0", "a plan with `positive_class`"), ("0.7.0", "training `again`")]
    assert list_optional(entries) == [("0.7.0", "There is no score.")]


def test_optional_feature_needs_a_description():
    entries = read_entries(SOURCE.replace("# Internal:", "# Between two machines:"))
    with pytest.raises(ValueError, match="WORD_SUMS needs a docstring"):
        list_optional(entries)


def test_every_feature_is_read_and_no_placeholder_is_shown():
    entries = read_entries(inspect.getsource(WireFeature))
    assert [entry.feature for entry in entries] == list(WireFeature)
    assert "{" not in render_mixed_versions()


def test_features_that_plans_ask_for_are_listed_as_required():
    modules = ("deployment/wire/plan_features.py", "_compat/wire/changed_rules.py", "_compat/wire/message_tags.py")
    text = "".join((ROOT / "src" / "hansa" / module).read_text(encoding="utf-8") for module in modules)
    asked_for = set(re.findall(r"WireFeature\.([A-Z_]+)", text))

    entries = read_entries(inspect.getsource(WireFeature))
    assert len(asked_for) > 30
    assert asked_for <= {entry.feature.name for entry in entries if entry.section == "Required"}
