"""Public enumerations take the calls that they took on Python 3.11, on which the first releases ran."""

import copy
import pickle

import pytest

from hansa.algorithms import Feature
from hansa.client import AnalyticsDataType, ParamsType

pytestmark = pytest.mark.parametrize("enumeration", [Feature, AnalyticsDataType, ParamsType])


def test_each_released_call_finds_the_member(enumeration):
    options = {"module": "app", "qualname": "Name", "type": str, "start": 0, "boundary": None}
    for member in enumeration:
        assert enumeration(member.value) is member
        assert enumeration(member.value, None) is member
        assert enumeration(value=member.value, names=None, **options) is member


def test_unknown_values_and_further_names_are_errors(enumeration):
    with pytest.raises(ValueError, match="is not a valid"):
        enumeration("unknown")
    with pytest.raises(TypeError, match="cannot be extended"):
        enumeration("Larger", ["A", "B"])


def test_a_copy_of_a_member_is_the_member(enumeration):
    for member in enumeration:
        assert copy.deepcopy(member) is member
        assert pickle.loads(pickle.dumps(member)) is member
