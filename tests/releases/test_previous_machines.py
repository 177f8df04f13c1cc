"""Machines of the previous release and of today refuse each other, and say which one to upgrade."""

import pytest

from hansa.deployment.wire.packets import SOFTWARE
from tests.releases.live import CURRENT, Federation, extract_release
from tests.releases.versions import PREVIOUS

pytestmark = pytest.mark.slow


def read_refusal(federation, release, home, command):
    """Return the last line of a command or a node that must end because of the other machine's version."""
    done = federation.run(release, home, command)
    assert done.returncode == 2, done.stdout + done.stderr

    refusal = done.stderr.splitlines()[-1]
    assert SOFTWARE in refusal
    return refusal


def test_previous_release_is_refused_by_name_until_it_is_upgraded(tmp_path):
    previous = extract_release(PREVIOUS)
    with Federation(tmp_path) as federation:
        federation.enrol(previous, previous, {"east": previous, "west": previous})

        # Today's node and command meet a hub that has not been upgraded.
        for home, command in (("west", "node"), ("ada", "runs")):
            refusal = read_refusal(federation, CURRENT, home, command)
            assert f"the hub runs Hansa {PREVIOUS}" in refusal and "upgrade the hub" in refusal

        # The owner has installed today's release, but has not restarted the node.
        federation.start_nodes({"east": previous})
        assert "restart it" in read_refusal(federation, CURRENT, "east", "pending")
        federation.stop("east", "hub")

        # A node and a command that have not been upgraded meet today's hub.
        federation.start_hub(CURRENT)
        refusal = read_refusal(federation, previous, "east", "node")
        assert f"node 'east' runs Hansa {PREVIOUS}" in refusal and "upgrade node 'east'" in refusal
        refusal = read_refusal(federation, previous, "ada", "runs")
        assert PREVIOUS in refusal and "upgrade this machine" in refusal

        federation.start_nodes({"west": CURRENT})
        assert federation.list_versions(CURRENT) == {"east": PREVIOUS, "west": SOFTWARE}
