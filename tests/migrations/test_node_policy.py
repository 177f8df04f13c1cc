"""An upgrade grants nothing that a node's owner had not granted, and rewrites the settings files without losing a comment."""

import json
import shutil
import tarfile
import time
import tomllib
from operator import attrgetter
from pathlib import Path
from unittest.mock import Mock

import pytest

from hansa.deployment.audit_log import reader
from hansa.deployment.guard.policy import Policy, comparison
from hansa.deployment.identity.credentials import Credentials
from hansa.deployment.machine.settings import load_hub, load_node
from hansa.deployment.operations.backup import take
from hansa.deployment.operations.restore import restore
from hansa.errors import HansaError, StoreError
from hansa.migrations.home import settings as migration
from hansa.migrations.settings_files import upgrade_machine_settings
from tests.deployment.federation import _template, drive, federation
from tests.releases.versions import COMMITS

RELEASES = Path(__file__).parent.parent / "releases"
RECORDED = json.loads(Path(__file__).with_name("recorded_policies.json").read_text())
"""The switches and disclosure limits with which release 0.8.0 ran each home of the archives, as that release printed them."""


@pytest.fixture
def home(tmp_path):
    return shutil.copytree(_template("trial", ("node-0", "node-1")) / "node-0", tmp_path / "node")


def make_old(home, edition, text=""):
    """Turn a new home into one that joined with an edition, and return its file."""
    hub_file = home / "identity/hub.json"
    record = {} if edition == "0.3" else {"defaults": edition}
    hub_file.write_text(json.dumps(json.loads(hub_file.read_text()) | record))
    (home / "identity/format").write_text("hansa.home/1\n" if edition == "0.3" else "hansa.home/2\n")
    (home / "node.toml").write_text(text)
    return home / "node.toml"


def migrate(home):
    """Migrate a home, and return the sentences for its audit log."""
    audit = Mock()
    migration.migrate_node_file(home, audit, Mock())
    return [call.kwargs["change"] for call in audit.append.call_args_list]


def is_migrated(home):
    return (home / "identity/format").read_text() == "hansa.home/3\n"


def list_comments(text):
    return [line.partition("#")[2] for line in text.splitlines() if "#" in line and "before the upgrade" not in line]


@pytest.mark.parametrize("commit", COMMITS.values(), ids=COMMITS)
def test_recorded_homes_get_the_stricter_of_the_old_value_and_the_default(commit, tmp_path):
    with tarfile.open(RELEASES / commit / "stored.tar.xz") as archive:
        names = ("identity", "node.toml", "hub.toml")
        archive.extractall(
            tmp_path / commit, [m for m in archive if set(names) & set(Path(m.name).parts)], filter="tar"
        )

    homes = {tmp_path / name: values for name, values in RECORDED.items() if name.startswith(commit)}
    assert homes
    for home, old_values in homes.items():
        file = home / "node.toml"
        text = file.read_text()
        before = load_node(file)
        migrate(home)

        assert is_migrated(home) and load_node(file) == before
        for name, old in old_values.items():
            value = attrgetter(name)(before.policy)
            assert not comparison._SETTINGS[name].is_weaker(old, value), (home, name)
            assert value in (old, attrgetter(name)(Policy())), (home, name)

        tables = tomllib.loads(file.read_text())
        assert upgrade_machine_settings(tables) == tables and "defaults" not in tables["policy"]
        without_edition = "\n".join(line for line in text.splitlines() if not line.startswith("defaults ="))
        assert list_comments(file.read_text()) == list_comments(without_edition)

    hub_file = tmp_path / commit / "homes/hub/hub.toml"
    before = load_hub(hub_file)
    migration.migrate_hub_file(hub_file.parent, Mock())
    tables = tomllib.loads(hub_file.read_text())
    assert load_hub(hub_file) == before and upgrade_machine_settings(tables) == tables


def test_node_migrates_at_its_start_and_records_what_it_keeps_and_replaces(tmp_path):
    async def scenario():
        async with federation(tmp_path, start=()) as fed:
            file = make_old(tmp_path / "node-0", "0.3", "[policy]\nleast_rows = 8 # by contract\n")
            await fed.start_node("node-0", load_node(file))
            return file.read_text()

    assert "min_rows = 8 # by contract" in drive(scenario())
    records = reader.records(tmp_path / "node-0/audit.log")
    changes = [record.fields["change"] for record in records if record.kind == "policy-migrated"]
    assert "policy.allow_evaluation = false is kept, because it is stricter than the default true" in changes
    assert "policy.trust_hub changes from true to the stricter default false" in changes


def test_written_values_stay_and_a_deleted_line_then_gives_the_default(home):
    file = make_old(home, "0.7", "[policy]\ntrust_hub = true\n")
    migrate(home)
    assert load_node(file).policy == Policy(trust_hub=True, allow_shared_noise=False)

    file.write_text("[policy]\n")
    assert migrate(home) == []
    assert load_node(file).policy == Policy()


@pytest.mark.parametrize("written", [(), ("allow_open_sums",), ("allow_okamoto_uchiyama",)])
def test_owner_is_told_of_each_permission_that_is_no_longer_the_default(home, written):
    names = ("allow_okamoto_uchiyama", "allow_open_sums", "allow_exact_histograms", "allow_nonprivate_language_models")
    file = make_old(home, "0.8", "[policy]\n" + "".join(f"{name} = true\n" for name in written))

    expected = [
        f"policy.{name} changes from true to the stricter default false" for name in names if name not in written
    ]
    assert sorted(migrate(home)) == sorted(expected)
    assert [name for name in names if getattr(load_node(file).policy, name)] == list(written)


def test_rules_inherit_as_before(home):
    rule = '[[policy.rules]]\nsubmitters = ["ada"]\ndata = ["{}"]\n{}\n'
    text = rule.format("a", "") + rule.format("b", 'allow_shared_noise = true\ndisclosure.scope = "site"')
    file = make_old(home, "0.7", text)
    migrate(home)

    inheriting, replacing = load_node(file).policy.variants
    assert is_migrated(home)
    assert not inheriting.allow_shared_noise and inheriting.disclosure == Policy().disclosure
    assert replacing.allow_shared_noise and replacing.disclosure.hide_empty_cells
    assert replacing.disclosure.max_parameters_per_row == 0.1


def test_rules_that_the_trusted_profile_lifted_stay_lifted(home):
    file = make_old(home, "0.4", '[policy]\nprofile = "trusted"\n')
    migrate(home)

    rules = load_node(file).policy.disclosure
    assert (rules.max_parameters_per_row, rules.hide_empty_cells, rules.check_implied_counts) == (0, False, True)


@pytest.mark.parametrize(
    ("edition", "approval", "share"),
    [("0.3", "automatic", ("columns",)), ("0.3", "manual", None), ("0.4", "automatic", None)],
)
def test_node_names_no_level_that_its_owner_never_agreed_to(home, edition, approval, share):
    text = (
        f'[data.a]\nsource = "csv:a.csv"\n[[policy.rules]]\nsubmitters = ["*"]\ndata = ["a"]\napproval = "{approval}"\n'
    )
    file = make_old(home, edition, text)
    migrate(home)
    assert is_migrated(home) and load_node(file).data["a"].share == share


@pytest.mark.parametrize(
    "text",
    [
        "",
        "[policy]",
        "policy.least_rows = 8\npolicy.largest_epsilon.a = 2.0\nlog = 'json'\n",
        "policy = { least_rows = 8, require = [{ stage = 'clip', most = { bound = 1.0 } }] }\n",
        "[policy.largest_epsilon]\na = 2.0\n[limits]\nrun = '1d'\n[policy]\n'least_rows' = 8\n",
        "[policy.disclosure]\nscope = 'site'\n",
        "[policy]\r\nprotocols = [\r\n  'align', # why\r\n]\r\n[[policy.require]]\r\nstage = 'clip'\r\n[policy.require.most]\r\nbound = 1.0\r\n",
    ],
)
def test_any_layout_is_rewritten(home, text):
    file = make_old(home, "0.4", text)
    before = load_node(file)
    migrate(home)

    tables = tomllib.loads(file.read_text())
    assert is_migrated(home) and load_node(file) == before
    assert upgrade_machine_settings(tables) == tables
    assert list_comments(file.read_text()) == list_comments(text)


def test_read_only_file_keeps_its_values_until_the_owner_writes_them(home):
    file = make_old(home, "0.7", "[policy]\n")
    file.chmod(0o400)
    log = Mock()
    migration.migrate_node_file(home, Mock(), log)

    assert "policy.allow_shared_noise = false is kept" in str(log.warning.call_args_list)
    assert "cannot be rewritten" in log.warning.call_args.args[0]
    assert file.read_text() == "[policy]\n" and not load_node(file).policy.allow_shared_noise

    file.unlink()
    file.write_text("[policy]\nallow_shared_noise = true\n")
    file.chmod(0o400)
    migrate(home)
    assert is_migrated(home)


def test_interrupted_migration_is_repeated_with_the_same_result(home, monkeypatch):
    file = make_old(home, "0.4", '[policy]\ndefaults = "0.7"\n')
    with monkeypatch.context() as patch, pytest.raises(StoreError):
        patch.setattr(migration, "write_home_format", Mock(side_effect=StoreError("the disk is full")))
        migrate(home)

    migrate(home)
    assert tomllib.loads(file.read_text()) == {"policy": {"allow_shared_noise": False}}


def test_listed_plans_stay_and_the_owner_is_told_of_their_new_digests(home):
    file = make_old(home, "0.8", f'[policy]\nplan_digests = ["{"a" * 64}"]\n')
    assert sum("list their new digests" in sentence for sentence in migrate(home)) == 1
    assert load_node(file).policy.plan_digests == ("a" * 64,)


def test_edition_survives_a_new_invitation_and_a_restore(home, tmp_path):
    make_old(home, "0.7")
    Credentials.load(home, time.time()).joined_by("2a")
    take(home, tmp_path / "node.tar", time.time())
    restore(tmp_path / "node.tar", tmp_path / "restored", time.time())
    assert load_node(tmp_path / "restored/node.toml").policy == Policy(allow_shared_noise=False)


@pytest.mark.parametrize("edition", ["", "9.9"])
def test_lost_or_unknown_edition_counts_as_the_strictest(home, edition):
    policy = load_node(make_old(home, edition)).policy
    assert not policy.allow_evaluation and policy.disclosure.max_parameters_per_row == 0.1


def test_missing_record_is_an_error_that_names_its_file(home):
    file = make_old(home, "0.5")
    (home / "identity/hub.json").unlink()
    with pytest.raises(HansaError, match=r"hub\.json"):
        load_node(file)
