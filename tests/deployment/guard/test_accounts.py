"""All names of one dataset share one privacy budget."""

import shutil
import time
from dataclasses import replace

import pytest

from hansa.data.site.binding import Binding
from hansa.deployment.guard.ledger.accounts import list_keys, share_limits
from hansa.deployment.guard.ledger.owner_messages import ConfirmBudget
from hansa.deployment.guard.policy import Policy
from hansa.deployment.machine.reloading import Reload
from hansa.deployment.machine.settings import NodeSettings
from hansa.deployment.node.budget_handlers import confirm_budget
from hansa.deployment.operations import backup, restore
from hansa.deployment.operations.doctor.budgets import check_budgets
from hansa.deployment.store.tables.data_keys import find_names
from hansa.deployment.worker.data import loading
from hansa.deployment.worker.inline import InlineWorkers
from tests.deployment.federation import ANYTHING, DATA, TWO, drive, federation
from tests.deployment.guard.limited_queries import NODE, NOISY, ask, remove

pytestmark = pytest.mark.essential

TABLE = "dose,target\n" + "".join(f"{number % 7},{number % 2}\n" for number in range(40))


def test_names_of_one_table_get_its_strictest_limit(tmp_path):
    files = {"a": TABLE, "copy": TABLE, "other": TABLE + "1,1\n", "new": "dose\n", "newer": "dose\n"}
    for name, text in files.items():
        (tmp_path / f"{name}.csv").write_text(text)
    (tmp_path / "link.csv").symlink_to(tmp_path / "a.csv")

    data = {name: Binding(f"csv:{tmp_path / name}.csv") for name in [*files, "link"]}
    data["options"] = Binding(f"csv:{tmp_path}/./a.csv?target=dose", test=0.1, options={"drop": "target"})
    data["pattern"] = Binding(f"csv:{tmp_path}/[ac]*.csv")
    data |= {name: Binding("sql:env:DSN", options={"table": name[:4]}) for name in ("labs", "labs2", "beds")}
    limits = {"a": 8.0, "copy": 2.0, "new": 1.0, "labs": 3.0}

    keys = list_keys(data)
    settings = NodeSettings(data=data, policy=replace(ANYTHING, profile="checked", max_epsilon=limits))
    shared = share_limits(settings, lambda name: find_names(name, keys)).policy.max_epsilon
    assert shared == limits | {"labs2": 3.0} | dict.fromkeys(["a", "link", "options", "pattern"], 2.0)


@pytest.mark.slow
@pytest.mark.parametrize("event", ["second name", "moved", "new version", "lost database", "restore", "upgrade"])
def test_another_name_refunds_nothing(tmp_path, event):
    home = tmp_path / NODE
    file = tmp_path / "table.csv"
    file.write_text(TABLE)

    async def scenario():
        async with federation(tmp_path, TWO, start=[]) as fed:

            def bind(limits, **files):
                data = {name: Binding(f"csv:{path}?target=target") for name, path in files.items()}
                return replace(fed.settings(NODE, replace(ANYTHING, profile="checked", max_epsilon=limits)), data=data)

            async def start(settings):
                fed.workers[NODE] = InlineWorkers(loading.load_serialized)
                return await fed.start_node(NODE, settings)

            former = bind({} if event == "moved" else {"former": 1.5}, former=file)
            await start(former)
            await fed.stop_node(NODE)
            backup.take(home, tmp_path / "backup.tar", time.time())

            node = await start(former)
            first = await fed.end(await fed.submit(NOISY, parties=(NODE,), data="former"))
            assert first.status == "completed", first.cause
            await fed.until(lambda: node.runs.state(first.run) == "ended")

            path = file.rename(tmp_path / "moved.csv") if event == "moved" else file
            settings = bind({DATA: 1.5}, **{DATA: path})
            if event == "upgrade":  # an earlier release has recorded no keys
                node.database.write("DELETE FROM data_keys")
                await fed.until(lambda: any("once more" in each.text for each in check_budgets(home, settings)))

            if event in ("second name", "upgrade"):
                settings = bind({"former": 1.5}, former=file, **{DATA: file})
                node.reload(Reload(settings, ("data",), ""))
            else:
                await fed.stop_node(NODE)
                file.write_text(TABLE + "3,1\n")
                if event == "lost database":
                    remove(home, "node.db*")
                if event == "restore":
                    shutil.rmtree(home)
                    restore.restore(tmp_path / "backup.tar", home, time.time())
                node = await start(settings)

            if event == "restore":
                confirm_budget(node, ConfirmBudget(DATA))
            assert "does not allow an epsilon of 2" in (await ask(fed)).cause
            assert {each.text.split(" (")[0] for each in check_budgets(home, settings)} == {
                "cumulative epsilon 1, budget 1.5"
            }
            assert b"content:" not in (home / "audit.log").read_bytes()

    drive(scenario())


@pytest.mark.parametrize(("profile", "limit"), [("", None), ("checked", 2.0)])
def test_name_without_a_limit_stays_open_until_the_policy_names_a_profile(tmp_path, profile, limit):
    (tmp_path / "rows.csv").write_text("age\n50\n")
    data = dict.fromkeys(("noisy", "exact"), Binding(f"csv:{tmp_path / 'rows.csv'}"))
    settings = NodeSettings(data=data, policy=Policy(max_epsilon={"noisy": 2.0}, profile=profile))

    assert share_limits(settings, lambda _: list(data)).policy.limit_of("exact") == limit
    assert ("escape the budget" in str(list(check_budgets(tmp_path, settings)))) == (limit is None)
