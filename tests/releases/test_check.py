"""The release check finds planted breaks, and a newly recorded release passes it."""

import copy
import json
import tarfile

import pytest

from tests.releases import stored
from tests.releases.check import compare, find_breaks, read_accepted
from tests.releases.digests import write_digests
from tests.releases.harness import HERE, read_json, write_text
from tests.releases.record import write_surface


@pytest.fixture(scope="module")
def surface(tmp_path_factory):
    file = tmp_path_factory.mktemp("release") / "surface.json"
    write_surface(file)
    return read_json(file)


def surface_breaks(surface, folder):
    (folder / "surface.json").write_text(json.dumps(surface), encoding="utf-8")
    return find_breaks(folder, "surface")


@pytest.mark.slow
def test_new_surface_has_no_breaks(surface, tmp_path):
    assert surface_breaks(surface, tmp_path) == []


@pytest.mark.slow
def test_new_surface_follows_the_reference(surface):
    names = surface["names"]
    assert "simulate" in names["hansa"] and "RoundContext" in names["hansa.core.protocol"]
    assert "accuracy" in names["hansa.learners.metrics"]
    assert "BLT" in names["hansa.privacy"] and "Buffered" not in names["hansa.privacy"]
    assert "hansa.deployment.store" not in names


@pytest.mark.slow
def test_new_surface_has_subcommands(surface):
    commands = surface["commands"]
    assert "--head" in commands["hansa audit verify"]["flags"]
    assert "verify" in commands["hansa audit"]["words"] and "simulate" in commands["hansa"]["words"]


@pytest.mark.slow
def test_planted_surface_breaks_are_found(surface, tmp_path):
    """Each change makes the release offer something that the current code does not."""
    old = copy.deepcopy(surface)
    old["names"] = {
        "hansa.core.protocol": {name: old["names"]["hansa.core.protocol"][name] for name in ("View", "Aggregation")}
    }
    names = old["names"]["hansa.core.protocol"]
    names["Removed"] = {"kind": "value"}
    names["View"]["parameters"] = ["messages", "party=''", "colour=None"]
    names["View"]["members"] |= {"of": ["sort"], "size": None}
    names["Aggregation"]["required"].remove("collect")

    old["commands"]["hansa simulate"]["flags"]["--fast"] = {"takes": "nothing", "default": False}
    old["commands"]["hansa audit"]["words"].append("erase")
    old["parts"]["protocols"]["fedavg"]["speed"] = {"takes": ["int"]}
    old["files"]["hub.toml"]["listen"]["default"] = '"elsewhere"'
    old["words"]["routes"].append("console GET /removed")
    old["words"]["series"].append("hansa_removed_total")
    del old["messages"]["hansa.withdraw/1"]["reason"]

    expected = [
        "View(messages): moved from place 1 to 2",
        "View(party): moved from place 2 to 1",
        "View(colour): gone",
        "View.of(sort): gone; kind has its place",
        "View.size: gone",
        "Aggregation: a user's own class must now have collect",
        "Removed: gone",
        "hansa simulate --fast: gone",
        "hansa audit erase: gone",
        "plan, protocols: speed: gone (of fedavg)",
        'hub.toml listen: the default was "elsewhere"',
        "routes: console GET /removed: gone",
        "series: hansa_removed_total: gone",
        "message hansa.withdraw/1: now requires reason",
    ]
    found = surface_breaks(old, tmp_path)
    assert [text for text in expected if not any(text in line for line in found)] == []
    assert len(found) == len(expected), found


def test_failing_program_and_plan_are_found(tmp_path):
    programs = tmp_path / "programs"
    programs.mkdir()
    (programs / "good.py").write_text("import hansa", encoding="utf-8")
    (programs / "bad.py").write_text("from hansa import removed", encoding="utf-8")
    (programs / "bad.toml").write_text('[protocol]\nname = "removed"\n', encoding="utf-8")
    program, plan = find_breaks(tmp_path, "programs")
    assert program.startswith("bad.py: ImportError") and plan.startswith("bad.toml: hansa explain ends with")


def test_changed_digest_and_text_are_found(tmp_path):
    plan = 'protocol = { name = "fedavg", rounds = 3, cohort = 4 }\nlearner = { name = "softmax" }'
    write_text(tmp_path / "plans.toml", "".join(f'{name} = """{plan}"""\n' for name in ("same", "digest", "text")))
    write_digests(tmp_path / "digests.json")

    recorded = read_json(tmp_path / "digests.json")
    recorded["digest"]["digest"] = "0" * 64
    recorded["text"]["text"] += "\n"
    write_text(tmp_path / "digests.json", json.dumps(recorded))

    titles = [line.partition(":")[0] for line in find_breaks(tmp_path, "digests")]
    assert titles == ["the plan digest", "the plan text"]


@pytest.mark.slow
def test_planted_stored_breaks_are_found(tmp_path, monkeypatch):
    sample = tmp_path / "sample"
    with tarfile.open(HERE / "386ca667" / "stored.tar.xz") as archive:
        archive.extractall(sample, filter="tar")

    expected = read_json(sample / "expected.json")
    run = expected["runs"]["fedavg"]
    run["digest"] = "0" * 64
    run["model"][0] += 1
    write_text(sample / "expected.json", json.dumps({**expected, "runs": {"fedavg": run}, "commands": []}))
    for file in (sample / "runs" / "fedavg-interrupted").glob("checkpoint*"):
        file.write_bytes(b"corrupt")
    with tarfile.open(tmp_path / "stored.tar.xz", "w:xz", preset=0) as archive:
        archive.add(sample, ".")

    monkeypatch.setattr(stored, "check_homes", lambda *_: None)  # starting hubs and nodes takes most of a minute
    found = [line.split(": ")[1] for line in find_breaks(tmp_path, "stored")]
    assert found == ["the same plan", "its model", "resume"]


def test_unaccepted_and_stale_breaks_both_fail():
    accepted = {"known": "why", "repaired": "why"}
    assert compare(["known", "new"], accepted) == ["new", "accepted, but no longer occurs: repaired"]


def test_accepted_break_needs_a_reason(tmp_path):
    file = tmp_path / "accepted.toml"
    file.write_text('[[surface]]\nbreaks = ["a"]\n', encoding="utf-8")
    with pytest.raises(ValueError, match="needs a reason"):
        read_accepted(file, "surface")
