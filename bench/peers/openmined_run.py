"""Time OpenMined's PSI on the sets of :mod:`bench.vertical.psi`, in its own environment; print one JSON object.

Both sides run sequentially, and only the client learns the intersection.

    python bench/peers/openmined_run.py IDS
"""

from __future__ import annotations

import json
import sys
from time import perf_counter

import private_set_intersection.python as psi


def main(count: int) -> None:
    client_ids, server_ids = (
        [f"customer-{number:015}" for number in range(first, first + count)] for first in (0, count // 2)
    )
    start = perf_counter()
    server = psi.server.CreateWithNewKey(True)
    client = psi.client.CreateWithNewKey(True)
    setup = server.CreateSetupMessage(1e-9, count, server_ids, psi.DataStructure.GCS)
    response = server.ProcessRequest(client.CreateRequest(client_ids))
    intersection = client.GetIntersection(setup, response)
    seconds = perf_counter() - start
    assert len(intersection) == count - count // 2
    print(json.dumps({"version": psi.__version__, "rate": count / seconds}))


if __name__ == "__main__":
    main(int(sys.argv[1]))
