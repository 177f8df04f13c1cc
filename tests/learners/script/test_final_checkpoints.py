"""After a patched trainer's run, its best and its last checkpoint hold the federated model.

The server takes half of each update, so that model differs from every one that the site has trained.
"""

import sys
from pathlib import Path

import numpy as np
import pytest

import hansa as hs
from hansa import client
from tests.learners.script.in_thread import simulate_script
from tests.learners.script.scalar_trainers import DAMPED, GLOBAL_MODELS, ROWS, Scalar, make_lightning

torch = pytest.importorskip("torch")
DataLoader = torch.utils.data.DataLoader
pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(sys.platform == "win32", reason="scripts need POSIX"),
    pytest.mark.filterwarnings("ignore::UserWarning", "ignore::FutureWarning", "ignore::DeprecationWarning"),
]

FINAL = pytest.approx(GLOBAL_MODELS[-1])
CALLBACKS = {
    "unmonitored": [{"save_last": True}],
    "monitored": [{"monitor": "val_loss", "save_top_k": 2, "save_last": "link"}],
    "several": [
        {"monitor": "val_loss", "filename": "best", "save_weights_only": True},
        {"save_top_k": -1, "save_last": True},
        {"save_top_k": 0, "save_last": True, "every_n_train_steps": 1},
    ],
}


def read_weight(path):
    return torch.load(path, weights_only=True)["state_dict"]["w"].item()


@pytest.mark.parametrize("polls", [False, True])
@pytest.mark.parametrize("kind", CALLBACKS)
def test_lightning(kind, polls, tmp_path, capsys):
    callbacks = pytest.importorskip("lightning.pytorch.callbacks")
    checkpoints = [callbacks.ModelCheckpoint(tmp_path / "checkpoints", **options) for options in CALLBACKS[kind]]
    losses = []

    def script(party):
        trainer, module = make_lightning(tmp_path)
        trainer.callbacks[:] = checkpoints
        loaders = DataLoader(ROWS, 30), DataLoader(ROWS, 30)
        while polls and client.is_running():
            trainer.fit(module, *loaders)
        if not polls:
            trainer.fit(module, *loaders)

        for name in ("best", "last"):
            module.w.data.fill_(100.0)
            losses.append(trainer.validate(module, loaders[1], ckpt_path=name, verbose=False)[0]["val_loss"])

    simulate_script(script, DAMPED, Scalar, tmp_path).raise_if_failed()

    assert losses == pytest.approx([(8 - GLOBAL_MODELS[-1]) ** 2 / 2] * 2)
    paths = [path for callback in checkpoints for path in (callback.best_model_path, callback.last_model_path) if path]
    paths += [*tmp_path.glob("checkpoints/best*"), *tmp_path.glob("checkpoints/last*")]
    assert [read_weight(path) for path in paths] == [FINAL] * len(paths)
    assert all(read_weight(path) != FINAL for path in tmp_path.glob("checkpoints/epoch*"))
    assert capsys.readouterr().err.count("Earlier checkpoints") == 1


def test_lightning_does_not_save_the_sites_averaged_weights(tmp_path):
    averaging = pytest.importorskip("lightning.pytorch.callbacks").WeightAveraging()

    def script(party):
        trainer, module = make_lightning(tmp_path)
        trainer.callbacks.insert(0, averaging)
        trainer.fit(module, DataLoader(ROWS, 30))

    run = simulate_script(script, DAMPED, Scalar, tmp_path).raise_if_failed()
    assert read_weight(tmp_path / "checkpoints/last.ckpt") == pytest.approx(run.params.flat[0])


@pytest.mark.parametrize("kind", ["best at end", "other steps", "peft", "trl"])
def test_hugging_face(kind, tmp_path, capsys):
    transformers = pytest.importorskip("transformers")
    load_file = pytest.importorskip("safetensors.numpy").load_file
    output = tmp_path / "checkpoints"
    rows = [{"input_ids": [1, 2, 3, 4], "labels": [1, 2, 3, 4]}] * 4
    options = {"max_steps": 2, "save_steps": 1, "learning_rate": 0.1, "report_to": [], "use_cpu": True, "bf16": False}
    if kind == "best at end":
        options |= {"load_best_model_at_end": True, "eval_strategy": "steps", "eval_steps": 1}
    if kind == "other steps":
        options |= {"save_steps": 4, "save_total_limit": 1}

    def build():
        config = transformers.LlamaConfig(
            vocab_size=8, hidden_size=8, intermediate_size=8, num_hidden_layers=1, num_attention_heads=2
        )
        torch.manual_seed(0)
        model = transformers.LlamaForCausalLM(config)
        if kind in ("peft", "trl"):
            peft = pytest.importorskip("peft")
            return peft.get_peft_model(model, peft.LoraConfig(r=2, target_modules=["v_proj"]))
        return model

    def make_trainer():
        if kind != "trl":
            arguments = transformers.TrainingArguments(str(output), **options)
            return transformers.Trainer(build(), arguments, train_dataset=rows, eval_dataset=rows)

        trl = pytest.importorskip("trl")
        tokenizers = pytest.importorskip("tokenizers")
        words = tokenizers.Tokenizer(tokenizers.models.WordLevel({"end": 0}, "end"))
        tokenizer = transformers.PreTrainedTokenizerFast(tokenizer_object=words, eos_token="end", pad_token="end")
        dataset = pytest.importorskip("datasets").Dataset.from_list(rows)
        return trl.SFTTrainer(build(), trl.SFTConfig(str(output), **options), None, dataset, None, tokenizer)

    trainer = make_trainer()

    def script(party):
        client.patch(trainer)
        trainer.train()
        trainer.save_model(str(tmp_path / "saved"))

    run = simulate_script(script, DAMPED, build, tmp_path).raise_if_failed()

    latest = transformers.trainer_utils.get_last_checkpoint(output)
    assert trainer.state.best_model_checkpoint == latest == str(output / "checkpoint-6")
    assert kind != "other steps" or len(list(output.glob("checkpoint-*"))) == 1
    for folder in (Path(latest), tmp_path / "saved"):
        (file,) = folder.glob("*.safetensors")
        saved = load_file(file)
        for name, tensor in run.params.layout.views(run.params.flat).items():
            if "inv_freq" not in name:
                np.testing.assert_array_equal(saved[name.replace(".default", "")], tensor)
    assert capsys.readouterr().err.count("Earlier checkpoints") == 1


RELAUNCHED = {
    "lightning": """
trainer, module = make_lightning(folder)
trainer.fit(module, DataLoader(ROWS, 30))
for name in ("best", "last"):
    module.w.data.fill_(100.0)
    trainer.validate(module, DataLoader(ROWS, 30), ckpt_path=name, verbose=False)
    print("CHECKPOINT", module.w.item())
""",
    "hugging face": """
from safetensors.numpy import load_file
from transformers.trainer_utils import get_last_checkpoint
trainer = make_hugging_face(folder)
trainer.log(trainer.train().metrics)
for path in (trainer.state.best_model_checkpoint, get_last_checkpoint(folder / "checkpoints")):
    print("CHECKPOINT", load_file(f"{path}/model.safetensors")["w"].item())
""",
}


@pytest.mark.parametrize("library", RELAUNCHED)
def test_process_that_is_launched_only_for_the_final_model(library, tmp_path):
    imports = "from tests.learners.script.scalar_trainers import *\nfrom pathlib import Path\n"
    imports += "from torch.utils.data import DataLoader\n"
    script = f"{imports}folder = Path(client.get_site_name()){RELAUNCHED[library]}"
    (tmp_path / "train.py").write_text(script)
    environment = {"PYTHONPATH": str(Path(__file__).parents[3])}
    programs = {"p": {"command": ["python", "train.py"], "folder": tmp_path, "environment": environment}}

    # The first client is suspended for the second. The initial model wraps the trainer's, and no prefix is given.
    learner = hs.learners.Script(program="p", initial=lambda: {"net.w": np.zeros(1, np.float32)})
    protocol = hs.FedAvg(rounds=1, cohort=1, server_learning_rate=0.5)
    data = hs.data.local({"a": {}, "b": {}})
    plan = hs.Plan(protocol, learner)
    hs.simulate(plan, data, programs=programs, folder=tmp_path / "run")

    logs = "".join(log.read_text() for log in tmp_path.glob("run/logs/*.log"))
    weights = [float(line.split()[1]) for line in logs.splitlines() if line.startswith("CHECKPOINT")]
    assert "suspending" in logs
    assert weights == pytest.approx([GLOBAL_MODELS[1]] * 4)
