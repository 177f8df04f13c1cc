"""``hansa init --script`` writes a protected plan for a user's script, or shows the lines that the script lacks."""

import sys
from pathlib import Path

import numpy as np
import pytest

import hansa as hs
from hansa.cli.local.init import init
from hansa.core.pipeline import stages
from hansa.errors import ConfigError
from hansa.starter.script_outline import outline_script

LOOP = """\
import os
import numpy as np
from hansa import client

rows = np.loadtxt(os.environ["HANSA_DATA"], ndmin=1)
model = {"mean": np.zeros(1)}
for task in client.rounds(model, evaluate=lambda: (len(rows), {"error": abs(model["mean"][0] - rows.mean())})):
    model["mean"][0] = rows.mean()
    client.send(model, examples=len(rows))
"""
PRIVATE_LOOP = LOOP + "client.make_private(model, optimizer, loader)\n"
WITHOUT_VARIABLE = LOOP.replace('os.environ["HANSA_DATA"]', "arguments.data_dir")
ROWS = {"north": [1.0] * 60, "south": [4.0] * 25, "west": [10.0] * 15}


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("project").mkdir()
    Path("sites").mkdir()
    for site, rows in ROWS.items():
        np.savetxt(f"sites/{site}.txt", rows)


def write_plan(text=LOOP, file="plan.toml", data=("sites/*.txt",), **options):
    Path("project/train.py").write_text(text)
    init(Path(file), script=Path("project/train.py"), data=list(data), **options)
    assert Path("project/train.py").read_text() == text
    return hs.Plan.load(file)


@pytest.mark.slow
@pytest.mark.essential
@pytest.mark.skipif(sys.platform == "win32", reason="scripts need POSIX")
@pytest.mark.parametrize("file", ["plan.toml", "project/plan.toml", "plans/new/first.toml"])
def test_unedited_plan_finds_the_pooled_mean_through_a_secure_sum(file):
    plan = write_plan(file=file)
    run = hs.simulate(file)

    pooled = np.concatenate(list(ROWS.values()))
    assert plan.aggregation.is_secure
    assert run.params.flat == pytest.approx([pooled.mean()], abs=1e-6)
    assert run.metrics["party_error"] == pytest.approx(np.abs(pooled - pooled.mean()).mean(), abs=1e-6)


def test_private_plan_has_a_budget_for_records_and_a_weighted_secure_sum():
    plan = write_plan(PRIVATE_LOOP, private=True)
    assert (plan.privacy.unit, plan.learner.dp_sgd.sample_rate) == ("example", 0.1)
    assert stages(plan.aggregation)[-1].weights == "examples"


def test_large_folders_get_batches_that_fit_in_memory():
    for site, count in [("a", 3000), ("b", 10)]:
        Path(f"images/{site}").mkdir(parents=True)
        for index in range(count):
            Path(f"images/{site}/{index}.png").touch()
    Path("images/README").touch()

    plan = write_plan(PRIVATE_LOOP, data=["images/*"], private=True)
    assert plan.learner.dp_sgd.sample_rate == 0.05
    assert list(plan.data.sites) == ["a", "b"]


@pytest.mark.parametrize(
    ("text", "private", "line"),
    [
        ("for epoch in range(3): pass", False, r"for task in client\.rounds\(model"),
        ("trainer.fit(model)", False, r"client\.patch\(trainer\)"),
        (LOOP.replace("client.send", "print"), False, r"client\.send\(model, examples="),
        (LOOP, True, r"optimizer, loader = client\.make_private\(model, optimizer, loader\)"),
        ("from hansa import client\nclient.patch(trainer)", True, "patched trainer cannot train with DP-SGD"),
        (PRIVATE_LOOP, False, "pass --private"),
        (WITHOUT_VARIABLE, False, r'os\.environ\["HANSA_DATA"\]'),
        ("# client.rounds(model); client.send(model)", False, "not federated yet"),
        ("for (", False, "line 1, is not valid Python"),
    ],
)
def test_missing_lines_are_shown_and_nothing_is_written(text, private, line):
    with pytest.raises(ConfigError, match=line):
        write_plan(text, private=private)
    assert not Path("plan.toml").exists()


def test_script_without_an_evaluation_gets_a_plan_and_the_lines(capsys):
    text = LOOP[: LOOP.index(", evaluate=")] + "):\n    client.send(model)\n"
    assert not write_plan(text).protocol.evaluation.parties_every
    assert "def evaluate():" in capsys.readouterr().err


@pytest.mark.parametrize(("argument", "expected"), [("--data-dir", ("--data-dir", "{path}")), ("data", ("{path}",))])
def test_data_reaches_a_script_through_its_own_argument(argument, expected):
    plan = write_plan(f"parser.add_argument('{argument}')\n{WITHOUT_VARIABLE}")
    assert plan.learner.args == expected


def test_paths_that_a_shell_has_expanded_are_sites():
    Path("project/train.py").write_text(LOOP)
    init(
        Path("sites/south.txt"),
        script=Path("project/train.py"),
        data=["sites/north.txt"],
        expanded=[Path("sites/west.txt")],
    )
    assert list(hs.Plan.load("plan.toml").data.sites) == list(ROWS)


def test_site_files_that_would_enter_the_bundle_are_rejected():
    for site in "ab":
        Path(f"project/sites/{site}").mkdir(parents=True)
        Path(f"project/sites/{site}/labels.yaml").write_text("patient: ill")
    with pytest.raises(ConfigError, match=r"list it or its folder in project.\.hansaignore"):
        write_plan(data=["project/sites/*"])

    Path("project/.hansaignore").write_text("sites\n")
    assert list(write_plan(data=["project/sites/*"]).bundle.files) == ["train.py"]


@pytest.mark.parametrize(
    "text",
    [
        "import hansa\nhansa.client.send()",
        "import hansa as hs\nhs.client.send()",
        "import hansa.client as flare\nflare.send()",
        "from hansa.client import send as reply\nreply()",
        "from hansa.client import *\nsend()",
        "import tools.loop",
        "from tools import loop",
        "from tools.start import run",
    ],
)
def test_calls_are_found_under_any_name_and_in_imported_modules(text):
    files = {
        "train.py": text,
        "tools/start.py": "from .loop import run",
        "tools/loop.py": "from hansa import client\nclient.send()",
        "other.py": "from hansa import client\nclient.patch()",
    }
    assert outline_script("train.py", files).client_calls == {"send"}


def test_pretrained_models_are_found():
    text = """
NAME = "org/encoder"
AutoModel.from_pretrained(NAME)
AutoModel.from_pretrained("./local")
model.save_pretrained("output/final")
AutoModel.from_pretrained("output/final")
parser.add_argument("--model-name", default="org/decoder")
AutoModel.from_pretrained(args.model_name)
timm.create_model("resnet18.a1_in1k", pretrained=True)
timm.create_model("resnet34.a1_in1k")
"""
    outline = outline_script("train.py", {"train.py": text})
    assert outline.pretrained_models == ("org/encoder", "org/decoder", "timm/resnet18.a1_in1k")
    assert not outline.has_unnamed_model
    assert outline_script("train.py", {"train.py": "Model.from_pretrained(choose())"}).has_unnamed_model


@pytest.mark.parametrize(
    ("declarations", "expected"),
    [
        ('p.add_argument("--dataset", default="cifar10")', ()),
        ('p.add_argument("--dataset", default="cifar10"); p.add_argument("-d", "--data-dir")', ("--data-dir",)),
        ('p.add_argument("--dataset"); p.add_argument("--train_file")', ("--train_file",)),
        ('p.add_argument("--data", default="./data")', ("--data",)),
    ],
)
def test_name_of_a_data_set_is_not_taken_for_a_path(declarations, expected):
    assert outline_script("train.py", {"train.py": declarations}).data_arguments == expected


def test_documents_and_the_sets_of_one_data_set_are_no_sites():
    Path("sites/README.md").touch()
    assert list(write_plan(data=["sites/*"]).data.sites) == list(ROWS)

    for part in ("train", "test"):
        Path("data", part).mkdir(parents=True)
    with pytest.raises(ConfigError, match="not sites"):
        write_plan(file="other.toml", data=["data/*"])


OPTION = 'parser.add_argument("--epochs", type=int, default=6)\n'
TIED = ("--epochs", "{rounds}")


def with_body(line):
    return LOOP.replace("    client.send", f"    {line}\n    client.send")


@pytest.mark.parametrize(
    ("text", "rounds", "args"),
    [
        (OPTION + LOOP, 6, TIED),
        ('parser.add_argument("-e", "--num_epochs", default=90)\n' + LOOP, 90, ("--num_epochs", "{rounds}")),
        ('N = 4\n@click.option("--max-epochs", default=N)\ndef main(): ...\n' + LOOP, 4, ("--max-epochs", "{rounds}")),
        ('parser.add_argument("--epochs", required=True)\n' + LOOP, 10, TIED),
        (OPTION + WITHOUT_VARIABLE + 'parser.add_argument("data")', 6, ("{path}", *TIED)),
        ('parser.add_argument("--warmup-epochs", default=2)\n' + OPTION + LOOP, 6, TIED),
        (OPTION + "OneCycleLR(optimizer, 0.1, epochs=args.epochs)\n" + LOOP, 6, TIED),
        (OPTION + with_body("adjust_rate(task.round / args.epochs)"), 6, TIED),
        (OPTION + "for epoch in range(args.epochs): client.send(client.receive().params)\n" + LOOP, 6, TIED),
        (OPTION + 'parser.add_argument("--rounds", default=3)\n' + LOOP, 3, ("--rounds", "{rounds}")),
        ("epoch = 1\nEPOCHS = 30\n" + LOOP, 30, ()),
        ('config = {"epochs": 30}\n' + LOOP, 30, ()),
        # These epochs are those of one round.
        (OPTION + with_body("for epoch in range(1, args.epochs + 1): train()"), 10, ()),
        (OPTION + with_body("model.fit(x, y, epochs=args.epochs)"), 10, ()),
        (OPTION + "def train(model, n):\n  for _ in range(n): ...\n" + with_body("train(model, args.epochs)"), 10, ()),
        (OPTION + "steps = int(args.epochs * 5)\n" + with_body("while step < steps: train()"), 10, ()),
        ("EPOCHS = 3\n" + with_body("for _ in trange(EPOCHS): train()"), 10, ()),
        (OPTION + "from hansa import client\nclient.patch(make_trainer(args, 'HANSA_DATA'))", 10, ()),
    ],
)
def test_rounds_follow_the_epochs_that_they_replace(text, rounds, args):
    plan = write_plan(text)
    assert (plan.protocol.rounds, plan.learner.args) == (rounds, args)


@pytest.mark.slow
@pytest.mark.skipif(sys.platform == "win32", reason="scripts need POSIX")
def test_script_gets_the_rounds_after_the_user_has_changed_them():
    parsing = "import argparse\nparser = argparse.ArgumentParser()\n" + OPTION + "args = parser.parse_args()\n"
    write_plan(parsing + LOOP.replace("= rows.mean()", "= args.epochs"))
    Path("plan.toml").write_text(Path("plan.toml").read_text().replace("rounds = 6", "rounds = 2"))

    assert hs.simulate("plan.toml").params.flat == pytest.approx([2], abs=1e-5)
