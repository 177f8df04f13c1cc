"""Which settings of a plan an owner may leave free to vary."""

import pytest

from hansa import plan as plans
from hansa.deployment.guard.standing.settings import list_settings, list_variable, resolve_names
from hansa.errors import ConfigError
from hansa.privacy.statement import statement

SCRIPT = """name = "script"
program = "train.py"
args = ["0.5", "--lr", "0.1", "--data", "{path}", "--file=a.csv", "opt.rate=1e-3", "--noise-multiplier", "1"]
config = { lr = 0.1, "a.b" = 1, a = { b = 2 }, call = "os:system", target_epsilon = 3 }
"""
TORCH = """name = "torch"
model = "model:Net"
optimizer = { name = "adam", learning_rate = 0.01 }
batch_size = 32
epochs = 2
"""
SECURE = '[[aggregation]]\nname = "clip"\nclip_norm = 1.0\n[[aggregation]]\nname = "secure_sum"\n'
PRIVATE = "[privacy]\nepsilon = 4.0\ndelta = 1e-5\npopulation = 1000\n"


def describe(learner, rest=SECURE):
    protocol = 'protocol = { name = "fedadam", rounds = 3, cohort = 4 }'
    plan, _ = plans.parse(f'code = "sha256:{"0" * 64}"\n{protocol}\n[learner]\n{learner}{rest}', {})
    return statement(plan)


@pytest.mark.parametrize(
    ("learner", "name", "expected"),
    [
        (SCRIPT, "lr", ("learner.config.lr", "learner.args.lr")),
        (SCRIPT, "--lr", ("learner.config.lr", "learner.args.lr")),
        (SCRIPT, "args.1", ("learner.args.1",)),
        (SCRIPT, "opt.rate", ("learner.args.opt.rate",)),
        (SCRIPT, "a.b", ('learner.config."a.b"', "learner.config.a.b")),
        (SCRIPT, "server_learning_rate", ("protocol.server_learning_rate",)),
        (TORCH, "learning_rate", ("learner.optimizer.learning_rate",)),
        (TORCH, "epochs", ("learner.epochs",)),
    ],
)
def test_hyperparameters_can_vary(learner, name, expected):
    assert resolve_names(describe(learner), [name]) == expected


@pytest.mark.parametrize(
    "name",
    [
        *("aggregation", "code", "protocol.cohort", "protocol.quorum", "protocol.name", "learner.program"),
        *("learner.args", "learner.config", "data", "file", "call", "noise-multiplier", "target_epsilon", "typo", ""),
    ],
)
def test_other_settings_cannot(name):
    with pytest.raises(ConfigError, match=r"cannot vary.*learner\.config\.lr"):
        resolve_names(describe(SCRIPT), [name])


def test_only_these_settings_of_a_learner_can_vary():
    names = {name for name in list_variable(describe(TORCH)) if name.startswith("learner.")}
    assert names == {"learner.optimizer.learning_rate", "learner.epochs"}


def test_length_of_a_private_run_is_fixed():
    assert "protocol.rounds" in list_variable(describe(TORCH))
    names = list_variable(describe(TORCH, PRIVATE))
    assert "learner.optimizer.learning_rate" in names
    assert not {"protocol.rounds", "learner.epochs"} & set(names)


def test_different_command_lines_have_different_settings():
    lines = [["--lr", "1"], ["--lr=1"], ["-lr", "1"], ["1"], ["--lr", "1", "--lr", "2"], ["--lr", "2", "--lr", "1"]]
    learners = [f'name = "script"\nprogram = "train.py"\nargs = {line}\n' for line in lines]
    assert len({repr(list_settings(describe(learner))) for learner in learners}) == len(lines)
