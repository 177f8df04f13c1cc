"""What a recorded release stored still opens."""

import subprocess
import sys

import pytest

from tests.releases.check import RELEASES
from tests.releases.harness import ROOT
from tests.releases.record import hash_archive
from tests.releases.versions import COMMITS

HASHES = {
    "d7f8cfc": "10040e30e0abd27e0f36ffe01e1bd387f70213eadb9108c3e6191c7046b78031",  # 0.1.0
    "386ca667": "62070bbe5146431fae5cfbc06c12cd739247f0546167f6dc7e28879a01a0a886",  # 0.2.0
    "8f520e83": "7d735f84d50977c510d143056b27b76461a8c58a938482d28f682bdd80213283",  # 0.3.0
    "ebc13814": "08240042ff1c4bc58d3503f2e63ca6b6711aa93bb70603fa0928a65108241c1b",  # 0.4.0
    "5e248edf": "4e428f05ac5c9974140ecfc60ba26a15ed1949a85ee812ecb1e97fa1c953ee1b",  # 0.5.0
    "e3d40851": "982c8104e430cdbfc047e59df7959a34a47c231f4b8260000721e2a375f7fe3a",  # 0.6.0
    "7861df2a": "446f8a6751d8782837ba3ad3740494cc804ec72590b029570482f1ce294e6baa",  # 0.7.0
    "e5e592c6d": "16dab60579faa17b959b622703e51bebfde0fd0dcc028703d1c986f482a2d756",  # 0.8.0
}


def test_archives_are_unchanged():
    assert {commit: hash_archive(commit) for commit in RELEASES} == HASHES
    assert set(COMMITS.values()) == set(RELEASES)


@pytest.mark.slow
@pytest.mark.essential
@pytest.mark.parametrize("commit", RELEASES)
def test_stored_data_opens(commit):
    # In a subprocess, because the check changes the working directory, the environment and sys.modules.
    command = [sys.executable, "-m", "tests.releases.check", commit]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
