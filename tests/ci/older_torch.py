"""Runs each test with the mark ``older_torch`` under the older PyTorch that ``make install`` puts beside the main one.

A process can import only one PyTorch, so a second pytest runs the test, with that folder first on its module path.
"""

import os
import subprocess
import sys
from pathlib import Path

import pytest

FOLDER = Path(sys.prefix, "older-torch", "site-packages")


@pytest.hookimpl(tryfirst=True)
def pytest_pyfunc_call(pyfuncitem):
    """Return True once the second process has passed the test, and None to let this process call it."""
    if pyfuncitem.get_closest_marker("older_torch") is None or str(FOLDER) in sys.path:
        return None
    if not FOLDER.is_dir():
        pytest.fail(f"{FOLDER} is missing; run `make install`", pytrace=False)

    result = subprocess.run(
        [sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider", pyfuncitem.nodeid],
        cwd=pyfuncitem.config.rootpath,
        env=os.environ | {"PYTHONPATH": str(FOLDER)},
        capture_output=True,
        text=True,
        timeout=900,
        check=False,
    )

    # pytest also exits with 0 after a skip.
    if result.returncode != 0 or "1 passed" not in result.stdout:
        pytest.fail(result.stdout + result.stderr, pytrace=False)
    return True
