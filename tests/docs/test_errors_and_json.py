"""The error classes, exit codes and JSON keys of docs/reference/errors-and-json.md are those of the product."""

import json
import re
from pathlib import Path

import pytest

from docs.tools.replay.reader import open_page
from hansa import errors
from hansa.cli import app, main
from hansa.deployment.wire.api import RunView
from tests.docs.pages import ROOT

pytestmark = pytest.mark.essential

PAGE = (ROOT / "docs" / "reference" / "errors-and-json.md").read_text(encoding="utf-8")
PLAN = """
name = "flowers"
protocol = { name = "fedavg", rounds = 2, cohort = 1 }
learner = { name = "softmax" }
"""
DATA = 'data = { source = "sklearn:iris", partition = "iid", parties = 2 }\n'
DIVERGING = ("--set", "learner.name=mlp", "--set", 'learner.optimizer={name="sgd",learning_rate=1e30}')


def read_table(header):
    """Return the cells of each row of the table whose first line starts with ``header``."""
    table = PAGE[PAGE.index(header) :].split("\n\n")[0]
    return [[cell.strip() for cell in line.split("|")[1:-1]] for line in table.splitlines()[2:]]


def list_names(text):
    """Return the words that a text sets as code, or as the key of a JSON object."""
    return set(re.findall(r'[`"](\w+)[`"]', text))


def read_document_keys(command):
    return list_names(dict(read_table("| command | document"))[command])


def read_event_keys(command):
    """Return the keys of each event that the page lists for a command."""
    keys_by_event = {}
    current_command = ""
    for commands, events, keys in read_table("| command | `event`"):
        current_command = commands or current_command
        if command in current_command:
            keys_by_event |= dict.fromkeys(list_names(events), list_names(keys))
    return keys_by_event


def check_events(command, events):
    documented = read_event_keys(command)
    for event in events:
        assert documented[event["event"]] <= event.keys()


def parse_lines(output):
    return [json.loads(line) for line in output.splitlines()]


@pytest.fixture
def hansa(capsys):
    """Return a function that runs a command, checks its exit code, and returns its standard output."""

    def run(*arguments, code=0):
        with pytest.raises(SystemExit) as exit_info:
            main(arguments)

        output = capsys.readouterr()
        assert (exit_info.value.code or 0) == code, output.err
        return output.out

    return run


def list_subclasses(base):
    """Return a class and all that ``hansa.errors`` derives from it."""
    return [value for value in vars(errors).values() if isinstance(value, type) and issubclass(value, base)]


def test_page_lists_every_direct_subclass():
    documented = {row[0].strip("`") for row in read_table("| class |")}
    subclasses = list_subclasses(errors.HansaError)
    assert documented == {subclass.__name__ for subclass in subclasses if errors.HansaError in subclass.__bases__}


@pytest.mark.parametrize("row", read_table("| class |"), ids=lambda row: row[0].strip("`"))
def test_each_error_ends_a_command_with_its_exit_code(row, hansa, monkeypatch):
    name, _, response, code = row
    base = getattr(errors, name.strip("`"))
    subclasses = list_subclasses(base)

    for subclass in subclasses:

        def fail(_arguments, subclass=subclass):
            raise subclass.__new__(subclass)  # their constructors differ

        monkeypatch.setattr(subclass, "__str__", lambda _: "a message")
        monkeypatch.setattr(app, "_run", fail)
        assert hansa("runs", "--json", code=2 if subclass is errors.VersionMismatch else int(code)) == ""

    # A response names subclasses or attributes.
    assert list_names(response) <= {subclass.__name__ for subclass in subclasses} | set(dir(base("a message")))


def test_page_lists_the_statuses_of_the_api():
    sentence = re.search(r"The `status` of a networked run is (.*?)\.", PAGE)[1]
    assert list_names(sentence) == list_names(re.search(r"status: (.*)", RunView.__doc__)[1])


def test_local_commands_print_the_documented_json(hansa, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("plan.toml").write_text(PLAN + DATA)
    Path("new.csv").write_text("sepal length (cm),sepal width (cm),petal length (cm),petal width (cm)\n5,3,1,0\n")

    events = parse_lines(hansa("simulate", "plan.toml", "--json"))
    assert {event["event"] for event in events} == read_event_keys("hansa simulate").keys()
    check_events("hansa simulate", events)

    predictions = json.loads(hansa("predict", "runs/flowers-1", "new.csv", "--json"))
    columns = json.loads(hansa("predict", "runs/flowers-1", "new.csv", "--json", "--probabilities"))
    assert len(predictions) == 1 and columns["prediction"] == predictions
    documented = read_document_keys("the same with `--probabilities`")
    assert {re.sub("_.*", "_CLASS", key) for key in columns} == documented

    pytest.importorskip("cryptography")
    hansa("model", "key", "key")
    exported = json.loads(hansa("export", "runs/flowers-1", "copy.safetensors", "--key", "key", "--json"))
    assert exported.keys() == read_document_keys("`hansa export`")


@pytest.mark.slow
def test_simulation_ends_with_the_documented_codes(hansa, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("plan.toml").write_text(PLAN + DATA)
    assert [row[0] for row in read_table("| code |")] == ["0", "1", "2", "130"]

    assert hansa("simulate", "absent.toml", "--json", code=2) == ""
    assert parse_lines(hansa("simulate", "plan.toml", "--json", *DIVERGING, code=1))[-1]["status"] == "failed"

    def press_ctrl_c(*_arguments, **_options):
        raise KeyboardInterrupt

    monkeypatch.setattr("hansa.learners.numpy.Softmax.evaluate", press_ctrl_c)
    hansa("simulate", "plan.toml", "--json", code=130)


@pytest.mark.slow
def test_federation_commands_print_the_documented_json(hansa, tmp_path, monkeypatch):
    with open_page(ROOT / "docs" / "train" / "runs.md", tmp_path) as reader:
        reader.follow(through="$ hansa node")
        monkeypatch.chdir(reader.folder)
        monkeypatch.setenv("HANSA_HOME", str(reader.folder / "ada"))
        Path("plan.toml").write_text(PLAN)
        submit = ("submit", "plan.toml", "--json")

        # The document of the fetch follows the events, and begins with a line of its own.
        lines, brace, rest = hansa(*submit, "--fetch").partition("\n{\n")
        events = parse_lines(lines)
        check_events("hansa watch", events)
        assert events[-1]["status"] == "completed"
        assert json.loads(brace + rest).keys() == read_document_keys("`hansa fetch`")
        check_events("hansa watch", json.loads(hansa("logs", events[-1]["run"], "--json")))

        refused = parse_lines(hansa(*submit, "--watch", "--set", "protocol.name=scaffold", code=1))
        failed = parse_lines(hansa(*submit, "--watch", *DIVERGING, code=1))
        check_events("hansa watch", refused + failed)

        unapproved = json.loads(hansa(*submit, "--set", "protocol.name=fedprox", "--set", "protocol.mu=0.1"))
        assert unapproved.keys() == read_document_keys("`hansa submit`")
        stopped = json.loads(hansa("stop", unapproved["run"], "--json"))
        assert stopped.keys() == read_document_keys("`hansa stop`")
        hansa("watch", unapproved["run"], "--json", code=1)

        runs = json.loads(hansa("runs", "--json"))
        assert [run["status"] for run in runs] == ["stopped", "failed", "failed", "completed"]
        assert all(read_document_keys("`hansa runs`") <= run.keys() for run in runs)
        assert "refused" in [site["answer"] for site in runs[2]["participants"]]
