"""``hansa watermark`` and ``hansa model``: per-recipient watermarks, trigger sets and encryption."""

from __future__ import annotations

import json
import stat
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from safetensors.numpy import load_file, save_file

import hansa as hs
from hansa.artifacts import model_file
from hansa.cli import main
from hansa.cli.model import encryption as encrypted_copies
from hansa.core.params import Params
from hansa.export.protection.signed_manifest import check_manifest


@pytest.fixture(autouse=True)
def _run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Create a run folder, and a model file with an extra frozen tensor."""
    monkeypatch.chdir(tmp_path)
    Path("run").mkdir()
    params = Params.of({"weight": np.random.default_rng(0).normal(size=(200, 150)), "bias": np.zeros(150)})
    model_file.write(Path("run/model.safetensors"), params)
    save_file({**params.tensors(), "frozen": np.ones((3, 3))}, "all.safetensors", _metadata())


def _metadata() -> dict[str, str]:
    content = Path("run/model.safetensors").read_bytes()
    metadata: dict[str, str] = json.loads(content[8 : 8 + int.from_bytes(content[:8], "little")])["__metadata__"]
    return metadata


def run_cli(capfd: pytest.CaptureFixture[str], command: str, code: int = 0) -> str:
    """Run a command, check its exit code, and return its output."""
    with pytest.raises(SystemExit) as exit_info:
        main(command.split())
    out, err = capfd.readouterr()
    assert (exit_info.value.code or 0) == code, err
    return out + err


def test_detect_identifies_leaking_recipient(capfd: pytest.CaptureFixture[str]) -> None:
    Path("keys").mkdir()
    for name in ("north", "south"):
        run_cli(capfd, f"watermark embed run --key keys/{name} --out {name}.safetensors")
        assert stat.S_IMODE(Path(f"keys/{name}").stat().st_mode) == 0o600
    save_file(load_file("north.safetensors"), "leaked.safetensors")  # without Hansa's header
    assert "has the watermark of keys/north: 256 of 256 match" in run_cli(
        capfd, "watermark detect leaked.safetensors --key keys/north"
    )
    assert "does not have the watermark of keys/south" in run_cli(
        capfd, "watermark detect leaked.safetensors --key keys/south", code=1
    )
    (hit,) = run_cli(capfd, "watermark detect leaked.safetensors --key keys").splitlines()
    assert "has the watermark of keys/north" in hit
    assert json.loads(run_cli(capfd, "watermark detect run --key keys --json", code=1))["found"] == []


def test_trigger_set_detects_stolen_model_from_predictions(capfd: pytest.CaptureFixture[str]) -> None:
    rng = np.random.default_rng(0)
    data = hs.data.from_parties({f"site-{i}": (rng.normal(size=(9, 150)), np.arange(9) % 4) for i in range(2)})
    plan = hs.Plan(hs.FedAvg(rounds=1, cohort=2), hs.learners.Softmax(classes=4, optimizer=hs.SGD(20.0)))
    hs.simulate(plan, data, folder="trained")
    run_cli(capfd, "watermark embed --trigger-set trained --key own.key --out taught.safetensors --shape 150")
    run_cli(capfd, "watermark export-triggers own.key --out questions.npy")
    for model, code in (("taught.safetensors", 0), ("trained/model.safetensors", 1)):
        answers = plan.learner.predict(model_file.read(Path(model)), np.load("questions.npy")).argmax(1)  # type: ignore[attr-defined]
        Path("answers.txt").write_text("\n".join(map(str, answers)))
        assert "of 100 match" in run_cli(capfd, "watermark detect answers.txt --key own.key", code)


def test_make_triggers_writes_labelled_trigger_set(capfd: pytest.CaptureFixture[str]) -> None:
    run_cli(capfd, "watermark make-triggers own.key --out own.npz --shape 1,30 --classes 4")
    run_cli(capfd, "watermark export-triggers own.key --out questions.npy")
    with np.load("own.npz") as file:
        assert np.array_equal(file["x"], np.load("questions.npy")) and set(file["y"].tolist()) == {0, 1, 2, 3}
    assert {stat.S_IMODE(Path(name).stat().st_mode) for name in ("own.key", "own.npz")} == {0o600}
    run_cli(capfd, "watermark make-triggers other.key --out own.npz --shape 30 --classes 4", code=2)
    assert not Path("other.key").exists()


@pytest.mark.slow
def test_encrypted_model_decrypts_only_for_recipient(capfd: pytest.CaptureFixture[str]) -> None:
    owner, north, south = (
        json.loads(run_cli(capfd, f"model key {name} --json"))["address"] for name in ("own", "north", "south")
    )
    run_cli(capfd, f"model encrypt run --key own --to {north} --out sent")
    assert "original name: model.safetensors" in run_cli(
        capfd, f"model decrypt sent --key north --from {owner} --out got"
    )
    assert Path("got").read_bytes() == Path("run/model.safetensors").read_bytes()
    assert stat.S_IMODE(Path("got").stat().st_mode) == 0o600
    before = sorted(Path().iterdir())
    for key, sender in (("south", owner), ("north", south)):
        assert "sender" in run_cli(capfd, f"model decrypt sent --key {key} --from {sender} --out other", code=2)
    Path("sent").write_bytes(Path("sent").read_bytes()[:-1])
    assert "the file was changed" in run_cli(
        capfd, f"model decrypt sent --key north --from {owner} --out other", code=2
    )
    assert sorted(Path().iterdir()) == before


def test_decrypt_ignores_file_swapped_after_verification(
    capfd: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    owner, north = (json.loads(run_cli(capfd, f"model key {name} --json"))["address"] for name in ("own", "north"))
    run_cli(capfd, f"model encrypt run --key own --to {north} --out sent")
    run_cli(capfd, "model key thief")
    run_cli(capfd, f"model encrypt all.safetensors --key thief --to {north} --out forged")

    def swapping(*arguments: Any) -> str:
        name = check_manifest(*arguments)
        Path("sent").write_bytes(Path("forged").read_bytes())
        return name

    monkeypatch.setattr(encrypted_copies, "check_manifest", swapping)
    run_cli(capfd, f"model decrypt sent --key north --from {owner} --out got")
    assert Path("got").read_bytes() == Path("run/model.safetensors").read_bytes()


def test_watermarked_copy_keeps_frozen_tensors(capfd: pytest.CaptureFixture[str]) -> None:
    run_cli(capfd, "watermark embed all.safetensors --key a.key --out copy.safetensors")
    assert np.array_equal(load_file("copy.safetensors")["frozen"], np.ones((3, 3)))
    assert model_file.read(Path("copy.safetensors")).layout == model_file.read(Path("run/model.safetensors")).layout


def test_each_subcommand_has_its_own_options(capfd: pytest.CaptureFixture[str]) -> None:
    assert "Missing option '--out'" in run_cli(capfd, "watermark embed run --key a.key", code=2)
    assert "No such option" in run_cli(capfd, "watermark detect run --key a.key --out b", code=2)


@pytest.mark.slow(except_for=["model key good-good exists"])
@pytest.mark.parametrize(
    ("command", "message"),
    [
        ("model find run", "hansa model has no subcommand 'find'"),
        ("audit ec75b7", "hansa audit summary --run ec75b7"),
        ("watermark embed run --key taken --out copy", "taken exists; a key file is never overwritten"),
        ("watermark embed run --key a.key --out taken", "taken already exists"),
        ("watermark embed run --key a.key --out none/copy", "none/copy cannot be written"),
        ("watermark embed run --key none/a.key --out copy", "none/a.key cannot be written"),
        ("watermark embed taken --key a.key --out copy", "taken is not a valid Hansa model file"),
        ("watermark embed --trigger-set run --key a.key --out copy --shape 2x2", "invalid --shape '2x2'"),
        ("watermark embed run --key a.key --out copy --trigger-set", "--trigger-set requires --shape"),
        ("watermark embed run --key a.key --out copy --shape 4", "--shape requires --trigger-set"),
        ("watermark export-triggers good --out q.npy", "good is a white-box watermark key"),
        ("watermark detect run --key a.key", "a.key cannot be read"),
        ("watermark detect run --key taken", "taken is not a watermark key"),
        ("watermark detect run --key short", "short is not a watermark key"),
        ("watermark detect taken --key good", "taken is not a valid safetensors file"),
        ("watermark detect absent --key good", "absent is not a valid safetensors file"),
        ("watermark detect digits --key good", "digits is not a valid safetensors file"),
        ("watermark detect answers --key many", "many is not a watermark key"),
        ("watermark detect answers --key good", "good has no key for predictions"),
        ("watermark detect run --key good", "the model has none of the marked tensors: other"),
        ("model key good", "good exists"),
        ("model encrypt run --key good --to me --out sent", "good is not a private key"),
        ("model encrypt run --key pair --to me --out sent", "invalid address"),
    ],
)
def test_invalid_input_prints_one_line_and_writes_nothing(
    command: str, message: str, capfd: pytest.CaptureFixture[str]
) -> None:
    Path("taken").write_text("{}")
    Path("short").write_text('{"secret": "00", "tensors": ["weight"]}')
    Path("answers").write_text("1\n2\n")
    Path("pair").write_text("00" * 32)
    Path("digits").write_text("9" * 5000)
    Path("many").write_text(json.dumps({"secret": "00" * 32, "shape": [2], "classes": 2**70}))
    Path("good").write_text(json.dumps({"secret": "00" * 32, "tensors": ["other"]}))
    before = sorted(Path().iterdir())
    out = run_cli(capfd, command, code=2)
    assert message in out and len(out.splitlines()) == 1
    assert sorted(Path().iterdir()) == before
