"""A round that stays open tells the submitter why, and still ends when its reports arrive."""

import pytest

import hansa as hs
from hansa.device import Interface, Policy
from hansa.fleet.protocols.messages import RoundStatus
from hansa.fleet.protocols.overdue import describe_overdue_round
from tests.fleet.federation import SUBMITTER, federation
from tests.fleet.phones import PROTOCOL, Phones, report_together, write_plan
from tests.fleet.protocols.simulated_fleet import make_fleet
from tests.generated.protocols.cluster import until

OPEN = "round 1 has 0 of 4 reports, and stays open; "


@pytest.mark.parametrize(
    ("statuses", "expected"),
    [
        ([], "round 1 is past its deadline; no answer from edge"),
        ([RoundStatus(1, 2, {})] * 2, ""),
        (
            [RoundStatus(1, 0, {"declined_invented": 1})],
            OPEN + "no device of the population 'phones' has checked in; no answer from edge",
        ),
        (
            [RoundStatus(1, 0, {"check_in:invalid_token": 3, "report:invalid_proof": 1})] * 2,
            OPEN + "6 check-ins had an invalid token; 2 uploads failed: invalid_proof; no answer from edge",
        ),
    ],
)
def test_the_notice_adds_up_the_known_counters(statuses, expected):
    assert describe_overdue_round(make_fleet(), 1, statuses, silent_gateways=["edge"]) == expected


@pytest.mark.slow
def test_refusing_unfit_and_resting_devices_are_reported(tmp_path_factory, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    plan_file = write_plan(tmp_path, defaults="0.6", protocol=PROTOCOL | {"deadline": 1.0})

    with federation(tmp_path_factory.mktemp("fleet"), gateways=2) as fed:
        urls = list(fed.gateway_urls.values())
        run = fed.submit(plan_file)

        def check_in_until(device, code):
            until(lambda: device.run_once().code == code, f"a device's outcome is {code}")

        def wait_for_notice(*clauses):
            def is_logged():
                lines = (fed.folder / "hub.log").read_text().splitlines()
                return any(all(clause in line for clause in clauses) for line in lines)

            until(is_logged, f"the hub records {clauses}")

        phones = Phones(fed, plan_file, urls).devices
        report_together(phones[:2], run, 1)
        for strict in Phones(fed, plan_file, urls, policy=Policy()).devices[4:6]:
            check_in_until(strict, "batch_too_small")
        check_in_until(Phones(fed, plan_file, interface=Interface(x_shape=(40,))).devices[6], "unfit")
        wait_for_notice("round 1 has 2 of 4", "2 devices refused it: batch_too_small", "1 check-in came from unfit")

        report_together(phones[2:4], run, 1)
        fed.wait_until_closed(run, 1)
        check_in_until(phones[0], "resting")
        wait_for_notice(
            "round 2 has 0 of 4 reports, and stays open; 1 check-in came from resting", "min_separation = 2"
        )

        report_together(phones[4:], run, 2)
        fed.wait(run)
        assert "2 devices refused it: batch_too_small" in "".join(fed.hansa(SUBMITTER, "watch", run))
        assert [record.round for record in hs.read_run(fed.fetch(run)).records] == [0, 1, 2]
