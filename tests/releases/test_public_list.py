"""``public_names.txt`` defines the public Python API. It has all that was released, and no name joins by accident."""

import json
from pathlib import Path

import pytest

from docs.tools.reference import read_public_names
from tests.releases.python_api import list_documented_names, resolve

pytestmark = pytest.mark.filterwarnings("ignore::DeprecationWarning")

PUBLIC = set(read_public_names())
RECORDINGS = sorted(Path(__file__).parent.glob("*/surface.json"))


def exists(module, name):
    try:
        resolve(module, name)
    except ImportError:
        return False
    return True


def test_manual_and_examples_offer_only_listed_names():
    documented = {(module, name) for module, names in list_documented_names().items() for name in names}
    assert not documented - PUBLIC, "make these private, or promise them in tests/releases/public_names.txt"


def test_every_listed_name_exists():
    assert not [entry for entry in PUBLIC if not exists(*entry)]


@pytest.mark.parametrize("recording", RECORDINGS, ids=lambda path: path.parent.name)
def test_no_released_name_leaves_the_list(recording):
    modules = json.loads(recording.read_bytes())["names"]
    released = {(module, name) for module, names in modules.items() for name in names}

    # A name that no longer exists is a break, which the check of the release reports.
    assert not [entry for entry in released - PUBLIC if exists(*entry)]
