"""A user who describes the clients' devices is told if the server would draw one of them too."""

from __future__ import annotations

import numpy as np
import pytest

import hansa as hs
from hansa.simulation import Device, Devices
from hansa.testing import LeastSquares, regression

pytestmark = pytest.mark.filterwarnings("error:.*kinds also applies")

DATA = regression((8, 8, 8, 8))
FEDAVG = hs.FedAvg(rounds=3, cohort=4)
PHONE = Device(examples_per_second=4.0)


def simulate(protocol, devices):
    return hs.simulate(hs.Plan(protocol, LeastSquares(epochs=1)), DATA, devices=devices)


@pytest.mark.parametrize("protocol", [FEDAVG, hs.FedBuff(rounds=2, concurrency=4, buffer_size=2)])
@pytest.mark.parametrize(
    "kinds",
    [
        ((1.0, PHONE),),
        ((0.8, Device(up=1e6)), (0.2, Device(up=1e3))),
        ((1.0, Device(available=((0.0, 12.0),), period=24.0)),),
    ],
    ids=["compute", "mixed links", "availability"],
)
def test_server_without_a_named_device_gives_a_warning(protocol, kinds):
    with pytest.warns(UserWarning, match=r"""kinds also applies to 'server'.* named=\{"server": Device\(\)\}"""):
        simulate(protocol, Devices(kinds=kinds))


def test_with_the_remedy_a_round_takes_the_clients_training_time():
    run = simulate(FEDAVG, Devices(kinds=((1.0, PHONE),), named={"server": Device()}))

    # The last round also includes the clients' evaluation.
    times = [record.time for record in run.history[:-1]]
    np.testing.assert_allclose(np.diff(times), 8 / 4.0)


def test_one_link_for_all_parties_gives_no_warning():
    plan = hs.Plan(FEDAVG, LeastSquares(epochs=1), hs.mean())
    run = hs.simulate(plan, DATA, devices=Devices(kinds=((1.0, Device(latency=0.5)),)))

    # A message is delayed at both of its ends, and a round of the plain mean has an invitation and a reply.
    assert run.history[1].time == pytest.approx(4 * 0.5)
