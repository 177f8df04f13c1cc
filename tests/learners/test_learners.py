"""The package's public names and lazy imports."""

from __future__ import annotations

import subprocess
import sys

import pytest

from hansa import learners


def test_all_is_unique_and_resolvable() -> None:
    assert set(dir(learners)) <= set(learners.__all__)
    assert len(set(learners.__all__)) == len(learners.__all__)
    assert all(getattr(learners, name) is not None for name in learners.__all__)


def test_lazy_names_load() -> None:
    pytest.importorskip("sklearn")
    pytest.importorskip("torch")
    assert learners.Sklearn.__name__ == "Sklearn"
    assert learners.Torch.__name__ == "Torch"


def test_unknown_names_are_attribute_errors() -> None:
    with pytest.raises(AttributeError, match="Torhc"):
        learners.Torhc  # noqa: B018


@pytest.mark.slow
def test_import_is_lazy_and_missing_library_names_its_extra() -> None:
    program = """
import sys
from hansa import learners
assert not {"jax", "torch", "sklearn"} & set(sys.modules), "imported too early"
sys.modules["jax"] = sys.modules["torch"] = sys.modules["sklearn"] = None
from hansa.errors import MissingExtra
for name, extra in (("Jax", "jax"), ("Torch", "torch"), ("Sklearn", "sklearn")):
    try:
        getattr(learners, name)
    except MissingExtra as error:
        assert error.extra == extra and extra in str(error), error
    else:
        raise AssertionError(name)
"""
    result = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stderr
