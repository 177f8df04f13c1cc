"""The data catalogue: what a node publishes, who sees it, and when it is withdrawn."""

import asyncio
import json
import re
from dataclasses import replace
from pathlib import Path

import pytest

from hansa.core.message import encode
from hansa.deployment.catalogue import directory
from hansa.deployment.guard.policy import PolicyRule
from hansa.deployment.machine.reloading import Reload
from hansa.deployment.machine.settings import HubSettings, NodeSettings, parse
from hansa.deployment.operations.doctor.loading import check_data
from hansa.deployment.transport.hub_client import Caller
from hansa.deployment.wire import api
from hansa.deployment.wire.catalogue import (
    MAX_CATALOGUE_BYTES,
    Catalogue,
    ColumnEntry,
    DatasetEntry,
    ListNodes,
    NodeEntry,
    NodeList,
    Publication,
)
from hansa.deployment.worker.data.binding import Binding, read
from hansa.deployment.worker.review.table_schema import describe_schema, explain_unconfirmed
from hansa.errors import ConfigError, NotAuthorized, OversizedMessage
from tests.deployment.federation import ANYTHING, TWO, Federation, drive, federation

pytestmark = pytest.mark.essential

TABLE = """patient,name,ward,age,bmi,smoker,city,seen,sick
p1,Ann Secret,w1,63,22.5,true,Ghent,2020-01-02,yes
p2,Bob Secret,w2,41,30.1,false,Oslo,2021-03-04,no
"""
RULES = (PolicyRule(submitters=("ada",), data=("hearts",)), PolicyRule(submitters=("bob",), data=("private",)))
OPTIONS = {"target": "sick", "drop": "name", "party": "ward", "parse_dates": "seen"}


def bind(folder: Path, text: str = TABLE, **options: str) -> Binding:
    (folder / "table.csv").write_text(text)
    return Binding(f"csv:{folder / 'table.csv'}", options=options, publish=True, description="Angiography")


def test_schema_has_types_and_roles_but_no_value_or_reserved_column(tmp_path: Path) -> None:
    schema = describe_schema(bind(tmp_path, **OPTIONS, ids="patient"))
    assert [(column.name, column.type, column.role) for column in schema.columns] == [
        ("patient", "unknown", "id"), ("age", "number", "feature"), ("bmi", "number", "feature"),
        ("smoker", "boolean", "feature"), ("city", "string", "feature"), ("seen", "date", "feature"),
        ("sick", "string", "target"),
    ]  # fmt: skip
    assert schema.hides_columns and not schema.classes


def test_schema_does_not_depend_on_values_or_row_count(tmp_path: Path) -> None:
    other = TABLE.splitlines()[0] + "\n" + "q,Eve,w9,1.5,7,false,Lund,1999-01-01,maybe\n" * 9
    assert describe_schema(bind(tmp_path, **OPTIONS)) == describe_schema(bind(tmp_path, other, **OPTIONS))


def test_only_declared_classes_are_published(tmp_path: Path) -> None:
    assert describe_schema(replace(bind(tmp_path, **OPTIONS), classes=("no", "yes"))).classes == ("no", "yes")
    assert describe_schema(Binding("sklearn:iris")).classes == ()


HEADERLESS = "MRN-1,Ann,03FEB1941,61 kg,sick\nMRN-2,Bob,01MAR1950,62 kg,well\nMRN-3,Eve,02MAR1951,63 kg,sick\n"


def list_names(binding: Binding) -> list[str]:
    return [column.name for column in describe_schema(binding).columns]


@pytest.mark.parametrize("options", [{}, {"target": "sick"}, {"skiprows": "1"}])
def test_first_row_of_headerless_file_is_not_published_as_names(tmp_path: Path, options: dict[str, str]) -> None:
    assert list_names(bind(tmp_path, HEADERLESS, **options)) == []
    assert list_names(bind(tmp_path, HEADERLESS, header="a,b,c,d,e")) == ["a", "b", "c", "d", "e"]


def test_names_of_a_converted_file_need_confirmation_too(tmp_path: Path) -> None:
    (tmp_path / "rows.jsonl").write_text('{"Ann": "Bob", "61 kg": "62 kg"}\n')
    assert list_names(Binding(f"jsonl:{tmp_path / 'rows.jsonl'}", publish=True)) == []


def test_list_confirms_only_its_names_and_the_target(tmp_path: Path) -> None:
    binding = replace(bind(tmp_path, target="sick"), publish=("AGE", "bmi", "height"))
    assert list_names(read(binding.plain())) == ["age", "bmi", "sick"]
    assert describe_schema(binding).hides_columns
    assert "publish lists 'height'" in explain_unconfirmed(binding)


def test_digest_confirms_one_header(tmp_path: Path) -> None:
    explanation = explain_unconfirmed(bind(tmp_path))
    assert "They read: 'patient', 'name'" in explanation

    (digest,) = re.findall(r'publish = "(.*)"', explanation)
    text = f'[data.a]\nsource = "csv:table.csv"\npublish = "{digest}"'
    binding = parse(NodeSettings, text, tmp_path / "node.toml").data["a"]
    assert len(list_names(binding)) == 9 and not explain_unconfirmed(binding)

    bind(tmp_path, TABLE.replace("city", "Ann Secret"))
    assert list_names(binding) == [] and "have changed" in explain_unconfirmed(binding)


@pytest.mark.slow
def test_doctor_says_how_to_confirm_names(tmp_path: Path) -> None:
    findings = list(check_data({"hearts": bind(tmp_path)}, is_node=True))
    assert 'set publish = "sha256:' in findings[-1].text


def test_hub_settings_reject_publish() -> None:
    with pytest.raises(ConfigError, match="publish is for nodes"):
        parse(HubSettings, '[data.a]\nsource = "sklearn:iris"\npublish = true', Path("hub.toml"))


async def list_nodes(caller: Caller) -> dict[str, NodeEntry]:
    return {node.name: node for node in (await caller.ask(ListNodes(), NodeList)).nodes}


async def wait_for(fed: Federation, columns: dict[str, int]) -> None:
    """Wait until node-0 publishes these datasets with these numbers of columns."""

    def get_published() -> dict[str, int]:
        node = fed.hub.directory.list_nodes("operator", "operator", ListNodes()).nodes[0]
        return {dataset.name: len(dataset.columns) for dataset in node.datasets}

    await fed.until(lambda: get_published() == columns, f"node-0 publishes {columns}")


def read_audit(home: Path, kind: str) -> list[str]:
    return [line for line in (home / "audit.log").read_text().splitlines() if f'"kind":"{kind}"' in line]


def test_publication_audience_persistence_and_withdrawal(tmp_path: Path) -> None:
    hearts, policy = bind(tmp_path, **OPTIONS), replace(ANYTHING, data=(), rules=RULES)
    settings = NodeSettings({"hearts": hearts, "private": replace(hearts, publish=False)}, policy)

    async def scenario() -> None:
        async with federation(tmp_path / "homes", TWO, start=["node-1"]) as fed:
            node = await fed.start_node("node-0", settings)
            await wait_for(fed, {"hearts": 7})
            async with fed.person("ada", "submitter") as ada, fed.person("bob", "submitter") as bob:
                nodes = await list_nodes(ada)
                assert [(data.name, data.target) for data in nodes["node-0"].datasets] == [("hearts", "sick")]
                assert not nodes["node-0"].complete and nodes["node-1"] == NodeEntry("node-1", True)
                assert (await list_nodes(bob))["node-0"] == NodeEntry("node-0", True)
            async with fed.person("eve", "observer") as eve:
                with pytest.raises(NotAuthorized):
                    await list_nodes(eve)
            assert [n.name for n in fed.hub.directory.list_nodes("node", "node-1", ListNodes()).nodes] == ["node-1"]
            (record,) = read_audit(fed.folder / "node-0", "published")
            assert json.dumps("age: number, feature") in record and "private" not in record
            assert not read_audit(fed.folder / "node-1", "published")

            bind(tmp_path, TABLE.replace("\n", ",more\n"))
            node.publisher.refresh()
            await wait_for(fed, {"hearts": 8})

            await fed.stop_node("node-0")
            await fed.stop_hub()
            await fed.start_hub()
            offline = (await list_nodes(fed.caller))["node-0"]
            assert not offline.connected and len(offline.datasets) == 1

            await fed.start_node("node-0", NodeSettings({"hearts": replace(hearts, publish=False)}, policy))
            await wait_for(fed, {})
            assert len(read_audit(fed.folder / "node-0", "unpublished")) == 1

            await fed.stop_node("node-0")
            await fed.start_node("node-0", NodeSettings({"lost": replace(hearts, source="csv:/no/such.csv")}, policy))
            await wait_for(fed, {"lost": 0})
            await fed.stop_node("node-0")
            await fed.caller.ask(api.Revoke("node-0"), api.Done)
            assert list(await list_nodes(fed.caller)) == ["node-1"]
            assert not fed.hub.database.read("SELECT 1 FROM catalogues")

    drive(scenario())


def test_catalogue_and_listing_are_bounded(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    names = [f"{'é' * 150}{index}" for index in range(1000)]
    wide = bind(tmp_path, ",".join(names) + "\n" + ",".join(["1"] * 1000) + "\n", target=names[0])
    columns = tuple(ColumnEntry(name, "number", "feature") for name in names)
    oversized = Catalogue(tuple(Publication(DatasetEntry(name, "", columns), ()) for name in "ab"))
    assert len(encode(oversized)) > MAX_CATALOGUE_BYTES

    async def scenario() -> None:
        async with federation(tmp_path / "homes", TWO, start=[]) as fed:
            await fed.start_node("node-0", NodeSettings({"a": wide, "b": wide}, ANYTHING))
            await wait_for(fed, {"a": 0, "b": 1000})
            assert "".join(read_audit(fed.folder / "node-0", "published")).count(": number, ") == 1000
            with pytest.raises(OversizedMessage):
                fed.hub.directory.receive("node-1", oversized)
            monkeypatch.setattr(directory, "MAX_PAGE_BYTES", 1000)
            pages = [await fed.caller.ask(ListNodes(after), NodeList) for after in ("", "node-0")]
            assert [([n.name for n in page.nodes], page.more) for page in pages] == [
                (["node-0"], True),
                (["node-1"], False),
            ]

    drive(scenario())


def test_names_are_current_while_a_new_dataset_is_still_being_read(tmp_path: Path, monkeypatch) -> None:
    hearts = bind(tmp_path, **OPTIONS)

    async def scenario() -> None:
        async with federation(tmp_path / "homes", TWO, start=[]) as fed:
            node = await fed.start_node("node-0", NodeSettings({"hearts": hearts, "old": hearts}, ANYTHING))
            await wait_for(fed, {"hearts": 7, "old": 7})
            monkeypatch.setattr(type(fed.workers["node-0"]), "measure", lambda *_: asyncio.Event().wait())
            node.reload(Reload(NodeSettings({"hearts": hearts, "new": hearts}, ANYTHING), ("data",), ""))
            await wait_for(fed, {"hearts": 7, "new": 0})

    drive(scenario())
