"""When a plan's source may choose the target, the weights and the split."""

import pytest

from hansa.core.disclosure import DisclosureRules
from hansa.deployment.guard.policy import Policy
from hansa.deployment.guard.policy.definition_checks import follows_plan_source


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        ({"approval": "manual"}, True),
        ({"approval": "manual", "expressions": "none"}, False),
        ({"approval": "automatic"}, False),
        ({"approval": "automatic", "expressions": "any"}, True),
        ({"approval": "manual", "expressions": "any", "disclosure": DisclosureRules(columns=("age",))}, False),
    ],
)
def test_source_applies_only_if_the_owner_reads_the_plan_or_allows_any(settings, expected):
    assert follows_plan_source(Policy(**settings)) == expected
