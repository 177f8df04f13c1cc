"""The example scripts run and demonstrate what they claim."""

from __future__ import annotations

import importlib.metadata
import importlib.util
import json
import os
import re
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import hansa as hs
from examples import discharge_notes
from examples.recommender import recommender
from hansa.aggregation import Contribution

ROOT = Path(__file__).resolve().parent.parent
EXAMPLES = ROOT / "examples"
NEEDS = {
    "quickstart_torch.py": ("torch", "sklearn"),
    "air_quality.py": ("torch",),
    "next_character.py": ("torch",),
    "next_word.py": ("torch",),
}


def run(command: list[str], folder: Path, extra: Mapping[str, str] | None = None) -> str:
    process = subprocess.run(
        command,
        cwd=folder,
        env={**os.environ, **(extra or {})},
        capture_output=True,
        text=True,
        timeout=300,
        check=False,
    )
    assert process.returncode == 0, process.stdout + process.stderr
    return process.stdout


def run_example(name: str, folder: Path) -> str:
    for library in NEEDS.get(name, ("sklearn",)):
        if importlib.util.find_spec(library) is None:
            pytest.skip(f"{library} is not installed")
    return run([sys.executable, "-W", "error::RuntimeWarning", str(EXAMPLES / name)], folder)


def test_every_script_is_tested() -> None:
    tested = {"quickstart_numpy.py", "quickstart_torch.py", "stragglers.py", "gossip.py"}
    scripts = {path.name for path in EXAMPLES.glob("*.py")}
    assert tested <= scripts
    for name in scripts - tested:
        assert any(name in path.read_text(encoding="utf-8") for path in (ROOT / "tests").rglob("test_*.py")), name


@pytest.mark.slow
def test_custom_protocol_examples_learn(tmp_path: Path) -> None:
    assert run_example("vertical_from_scratch.py", tmp_path) == "guest weights [1.0, 2.0]\nbank weights [3.0, 4.0]\n"
    losses = re.findall(r"loss (\S+) -> (\S+)", run_example("fine_tuning.py", tmp_path))
    assert len(losses) == 4 and all(float(after) < float(before) for before, after in losses)


@pytest.mark.parametrize("name", ["quickstart_numpy.py", pytest.param("quickstart_torch.py", marks=pytest.mark.slow)])
def test_quickstart_learns(name: str, tmp_path: Path) -> None:
    text = run_example(name, tmp_path)
    assert "completed" in text
    match = re.search(r"test_accuracy +([0-9.]+)", text)
    assert match is not None and float(match[1]) > 0.8, text


@pytest.mark.slow
def test_over_selection_and_fedbuff_beat_waiting_for_stragglers(tmp_path: Path) -> None:
    text = run_example("stragglers.py", tmp_path)
    seconds = [float(match) for match in re.findall(r"([0-9.]+) virtual seconds", text)]
    accuracies = [float(match) for match in re.findall(r"accuracy ([0-9.]+)", text)]
    assert len(seconds) == 3 and min(accuracies) >= 0.9
    assert seconds[1] < seconds[0] and seconds[2] < seconds[0]


@pytest.mark.slow
def test_gossip_converges_on_both_topologies(tmp_path: Path) -> None:
    text = run_example("gossip.py", tmp_path)
    accuracy = [float(match) for match in re.findall(r"accuracy ([0-9.]+)", text)]
    apart = [float(match) for match in re.findall(r"neighbours ([0-9.]+)", text)]
    assert min(accuracy) > 0.8 and apart[1] < apart[0]


@pytest.mark.slow
def test_fedavg_from_scratch_matches_builtin(tmp_path: Path) -> None:
    text = run_example("fedavg_from_scratch.py", tmp_path)
    accuracy = [float(match) for match in re.findall(r"accuracy ([0-9.]+)", text)]
    assert len(accuracy) == 2 and min(accuracy) > 0.7, text
    match = re.search(r"max weight difference ([0-9.e-]+)", text)
    assert match is not None and float(match[1]) < 1e-5, text


def test_recommender_update_omits_user_factors_and_reveals_rated_films() -> None:
    data, films = recommender.partition_by_user(recommender.generate_ratings(users=4, films=12))
    protocol = recommender.PrivateFactors(rounds=1, cohort=4)
    plan = hs.Plan(protocol, recommender.Factorization(films, factors=2), hs.mean("uniform"))
    run = hs.simulate(plan, data, seed=0, record=("server",)).raise_if_failed()
    sent = [
        (name, message.delta.array)
        for name, message in run.view("server").messages
        if isinstance(message, Contribution)
    ]
    assert len(sent) == 4
    for name, delta in sent:
        assert not delta[-3:].any(), "the user's own row"
        rated = np.unique(data.shard(data.names.index(name)).train.x)
        assert np.flatnonzero(delta[:-3].reshape(films, 3).any(axis=1)).tolist() == rated.tolist()
        assert run.personal(name)["user"].any()


@pytest.mark.slow
def test_air_quality_fine_tuning_beats_global_model(tmp_path: Path) -> None:
    text = run_example("air_quality.py", tmp_path)
    now, global_model, tuned, _ = (float(match) for match in re.findall(r"([0-9.]+)$", text, re.MULTILINE))
    assert tuned < min(now, global_model), text


@pytest.mark.slow
@pytest.mark.parametrize("name", ["next_character.py", "next_word.py"])
def test_language_models_beat_local_training(name: str, tmp_path: Path) -> None:
    text = run_example(name, tmp_path)
    global_model, tuned, local = (float(match) for match in re.findall(r"([0-9.]+)$", text, re.MULTILINE))
    assert max(global_model, tuned) > local, text


PLUGIN_SCRIPT = """
import json, sys
from hansa import registry, simulate
from hansa.errors import PlanError
from hansa.plan import Plan, parse
from hansa.simulation import Simulation
from hansa.simulation.plan_data import load_data
from hansa.testing import laws

path = sys.argv[1]
plan = Plan.load(path)
names = {group: sorted(n for n, place in registry.names(group).items() if place.startswith("hansa_extras"))
         for group in registry.GROUPS}
again, _ = parse(plan.to_toml(), {})
text = open(path).read()
mistakes = []
for old, new in [("half_life = 2.0", "half_lives = 2.0"), ("pull = 0.5", "pull = 1.5"), ('"grid"', '"grit"'),
                 ("offset = 1", 'offset = "one"')]:
    try:
        parse(text.replace(old, new), {})
    except PlanError as error:
        mistakes.append(str(error))
run = simulate(path).raise_if_failed()
for law in (laws.resumes_identically, laws.survives_state_loss, laws.runs_over_a_network):
    law(plan, load_data(plan))
print(json.dumps({
    "names": names, "same": again == plan and again.digest == plan.digest, "mistakes": mistakes,
    "toml": plan.to_toml(), "status": run.status, "accuracy": run.curve("test_accuracy"),
    "hansa_modules": type(plan.protocol).__module__,
}))
"""


@pytest.fixture(scope="module")
def installed(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Install the example plugin into a temporary folder with pip, offline."""
    # Check metadata only: locating the pip module warns once another test has loaded distutils.
    if not {"pip", "hatchling"} <= {package.name for package in importlib.metadata.distributions()}:
        pytest.skip("pip and hatchling are needed to install the example package")
    target = tmp_path_factory.mktemp("target")
    command = [
        sys.executable,
        "-m",
        "pip",
        "install",
        "--quiet",
        "--disable-pip-version-check",
        "--no-index",
        "--no-deps",
    ]
    command += ["--no-build-isolation", "--target", str(target), str(EXAMPLES / "third_party")]
    run(command, target)
    return target


@pytest.mark.slow
def test_plugin_extends_every_registry_group_and_passes_conformance(installed: Path, tmp_path: Path) -> None:
    plan = EXAMPLES / "third_party" / "plan.toml"
    result = json.loads(run([sys.executable, "-c", PLUGIN_SCRIPT, str(plan)], tmp_path, {"PYTHONPATH": str(installed)}))
    assert result["status"] == "completed" and result["accuracy"][-1][1] > 0.9 > result["accuracy"][0][1]
    names = {group: names for group, names in result["names"].items() if names}
    assert names == {
        "protocols": ["cooled", "fedproto"], "learners": ["centroids"], "stages": ["grid"], "partitioners": ["every_nth"],
        "sources": ["rings"],
    }  # fmt: skip
    assert result["same"]
    for name in ("cooled", "centroids", "grid", "every_nth", "rings:300"):
        assert f'"{name}"' in result["toml"]
    patterns = [
        r"line 9: \[protocol.half_lives\].*did you mean 'half_life'",
        r"line 11: \[learner\] Centroids: pull must be above 0",
        r"no stage is named 'grit'; did you mean 'grid'",
        r"line 28: \[data.partition.offset\] expected 'int'",
    ]
    for error, pattern in zip(result["mistakes"], patterns, strict=True):
        assert re.search(pattern, error), error
    assert "hansa_extras" not in "".join(path.read_text() for path in (ROOT / "src").rglob("*.py"))


FEDPROTO_SCRIPT = """
import sys
from dataclasses import replace
import hansa as hs
from hansa.testing import laws

plan = hs.Plan.load(sys.argv[1])
plan = replace(plan, protocol=replace(plan.protocol, rounds=3, cohort=3))
data = hs.data.load("sklearn:digits").partition(hs.data.LabelLimited(6), parties=3, seed=0, test=0.9)
print(laws.runs_over_a_network(plan, data).metrics["party_accuracy"])
"""


@pytest.mark.slow
def test_fedproto_plan_runs_over_a_hub_as_in_simulation(installed: Path, tmp_path: Path) -> None:
    pytest.importorskip("torch")
    plan = EXAMPLES / "third_party" / "plans" / "fedproto.toml"
    output = run([sys.executable, "-c", FEDPROTO_SCRIPT, str(plan)], tmp_path, {"PYTHONPATH": str(installed)})
    assert float(output) > 0.7


def test_plugin_names_are_unknown_until_installed(tmp_path: Path) -> None:
    script = "import sys; from hansa.plan import Plan; Plan.load(sys.argv[1])"
    process = subprocess.run(
        [sys.executable, "-c", script, str(EXAMPLES / "third_party" / "plan.toml")],
        cwd=tmp_path, capture_output=True, text=True, timeout=60, check=False,
    )  # fmt: skip
    assert process.returncode == 1
    for name in ("cooled", "centroids", "grid", "every_nth"):
        assert f"'{name}'" in process.stderr.splitlines()[-1] or f"is named '{name}'" in process.stderr


@pytest.mark.slow
def test_lora_update_is_under_one_percent_of_model(tmp_path: Path) -> None:
    pytest.importorskip("peft")
    command = [sys.executable, str(EXAMPLES / "triage_notes.py")]
    process = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=300, check=False)
    if "cannot be loaded" in process.stderr:
        pytest.skip("the base model is not cached; `make install` downloads it")
    assert process.returncode == 0, process.stderr
    match = re.search(r"accuracy ([0-9.]+).*\n.* ([0-9.]+)% of the model", process.stdout)
    assert match is not None and float(match[1]) > 0.8 and 0 < float(match[2]) < 1, process.stdout


@pytest.mark.slow
def test_federated_lora_lowers_test_perplexity(tmp_path: Path) -> None:
    """Run ``discharge_notes.py`` with a small random transformer, so that nothing is downloaded."""
    pytest.importorskip("peft")
    torch: Any = pytest.importorskip("torch")
    transformers: Any = pytest.importorskip("transformers")
    tokenizers: Any = pytest.importorskip("tokenizers")
    rng = np.random.default_rng(0)
    texts = [
        note for hospital in discharge_notes.DISEASES for note in discharge_notes.generate_notes(hospital, 60, rng)
    ]
    split = tokenizers.pre_tokenizers.Whitespace()
    words = ["[PAD]", "[UNK]", *sorted({word for text in texts for word, _ in split.pre_tokenize_str(text)})]
    vocabulary = {word: index for index, word in enumerate(words)}
    tokenizer = tokenizers.Tokenizer(tokenizers.models.WordLevel(vocabulary, "[UNK]"))
    tokenizer.pre_tokenizer = split
    fast_tokenizer = transformers.PreTrainedTokenizerFast(
        tokenizer_object=tokenizer, pad_token="[PAD]", unk_token="[UNK]"
    )
    fast_tokenizer.save_pretrained(tmp_path)
    sizes = {"vocab_size": len(words), "hidden_size": 32, "intermediate_size": 64, "max_position_embeddings": 32}
    config = transformers.GPTNeoXConfig(**sizes, num_hidden_layers=1, num_attention_heads=2, initializer_range=0.3)
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(0)
        transformers.GPTNeoXForCausalLM(config).save_pretrained(tmp_path)
    perplexity = discharge_notes.compare_perplexity(str(tmp_path), seed=0)
    assert perplexity["centralized"] < perplexity["federated"] < 0.7 * perplexity["pretrained"], perplexity
