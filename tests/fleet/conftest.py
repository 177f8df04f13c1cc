"""Fixtures for the tests that compare a fleet on the network with its simulation."""

import pytest

from hansa.device import report


@pytest.fixture(scope="module")
def equal_rounding():
    """Let the devices of the Python SDK and the simulated ones round their reports with the same random draws.

    A report with a proof is rounded at random to a coarse grid, and a real device draws from a secret of its own. That
    alone moves a model by about 1e-3, which would hide a real difference between the network and the simulator.
    """
    encode_vector = report.encode_vector

    def encode_with_fixed_draws(vector, summands, _rounding_seed, has_proof=False):
        return encode_vector(vector, summands, bytes(report.SEED_BYTES), has_proof)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(report, "encode_vector", encode_with_fixed_draws)
        yield
