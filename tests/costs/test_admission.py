"""The hub compares the data shapes of a run's parties once per distinct shape."""

from hansa.deployment.wire.data_shape import DataShape
from tests.deployment.federation import drive, federation
from tests.deployment.hub.stored_runs import add_run

USUAL, OTHER = (DataShape((4,), False, (), classes, "names") for classes in (3, 2))


def test_each_distinct_data_shape_is_checked_once(tmp_path, monkeypatch):
    checked, require_same = [], DataShape.require_same
    monkeypatch.setattr(DataShape, "require_same", lambda *shapes: checked.append(shapes) or require_same(*shapes))

    async def scenario():
        async with federation(tmp_path, start=[]) as fed:
            hosts, table = tuple(f"site-{number}" for number in range(200)), fed.hub.runs.table
            run = add_run(fed, 1, hosts=hosts)
            for number, host in enumerate(hosts):
                table.set_answer(run, host, "accepted", "", shape=USUAL if number % 50 else OTHER)
            fed.hub.runs.joining._exclude_mismatched(table.get(run))
            assert [seat.host for seat in table.seats(run) if seat.answer == "refused"] == [*hosts[::50]]

    drive(scenario())
    assert checked == [(USUAL, USUAL), (OTHER, USUAL)]
