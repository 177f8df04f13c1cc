"""No slow test of a tutorial, the guard or secrets can stay out of ``make essential`` unnoticed."""

import re
from pathlib import Path

import pytest

from tests.docs.pages import FOLLOWED_ELSEWHERE

TESTS = Path(__file__).resolve().parents[1]
GUARD_AND_SECRETS = (
    "core/disclosure",
    "core/test_message.py",
    "deployment/audit_log/test_writer.py",
    "deployment/bundles/test_runs.py",
    "deployment/bundles/test_sandbox.py",
    "deployment/guard",
    "deployment/hub/test_result_holds.py",
    "deployment/identity",
    "deployment/test_catalogue.py",
    "deployment/wire/test_plan_summary.py",
    "deployment/wire/test_sealing.py",
    "deployment/worker/test_secrets.py",
    "generated/protocols/test_fresh_secrets.py",
    "test_url_secrets.py",
)
ESSENTIAL_FILE = re.compile(r"^pytestmark = (\[[^\]]*)?pytest\.mark\.essential\b", re.MULTILINE)


def leaves_out_slow_tests(file):
    source = file.read_text(encoding="utf-8")
    return "mark.slow" in source and not ESSENTIAL_FILE.search(source)


@pytest.mark.parametrize("name", GUARD_AND_SECRETS)
def test_slow_tests_of_the_guard_and_of_secrets_are_essential(name):
    path = TESTS / name
    files = sorted(path.rglob("test_*.py")) if path.is_dir() else [path]

    assert files
    assert [file for file in files if leaves_out_slow_tests(file)] == []


@pytest.mark.parametrize("name", ["test_examples.py", *FOLLOWED_ELSEWHERE.values()])
def test_slow_tests_of_tutorials_are_essential(name):
    assert not leaves_out_slow_tests(TESTS / "docs" / name)
