"""Export signatures identify the signer, and fail for modified files and borrowed certificates."""

from __future__ import annotations

import json
import re
import shutil
from collections.abc import Callable
from pathlib import Path

import numpy as np
import pytest

from hansa.artifacts import model_file
from hansa.cli import main
from hansa.core.params import Params
from hansa.deployment.identity import Credentials, SealingKeys
from hansa.deployment.identity.authority import Authority
from hansa.deployment.identity.csr import make_request, read_request
from hansa.deployment.identity.keys import make_tls_key
from tests.monitoring.folders import CURVE, write

NORTH = "hansa://hearts/node/north"
Run = Callable[..., str]


@pytest.fixture
def ran(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]) -> Run:
    """Create a run folder, and return a function that runs a command and returns its output."""
    monkeypatch.chdir(tmp_path)
    write(tmp_path / "run", CURVE, status={"digest": "d1"})
    model_file.write(Path("run/model.safetensors"), Params.of({"weight": np.eye(3), "bias": np.ones(3)}))

    def run(command: str, code: int = 0) -> str:
        with pytest.raises(SystemExit) as exit_info:
            main(command.split())
        out, err = capfd.readouterr()
        assert (exit_info.value.code or 0) == code, err
        return out + err

    return run


def enrol_node(authority: Authority, name: str, home: str) -> None:
    """Enrol a node."""
    now, key, sealing = 1.9e9, make_tls_key(), SealingKeys.make()
    pem = authority.issue_member(read_request(make_request(name, key, sealing)), "node", name, now, 5 * 365 * 86400.0)
    Credentials.save_new(Path(home), authority.certificate_pem, pem, key, sealing, ("h:1",), now)


@pytest.mark.slow
def test_key_signature_detects_any_modification(ran: Run) -> None:
    address, other = (json.loads(ran(f"model key {name} --json"))["address"] for name in ("own", "other"))
    models = set()
    for file in ("m.safetensors", "card.md"):
        assert f"{file}.sig" in ran(f"export run {file} --key own")
        models.add(json.loads(ran(f"model verify {file} --from {address} --json"))["model"])
        assert "not signed" in ran(f"model verify {file} --from {other}", code=2)
        content = Path(file).read_bytes()
        for changed in (content[:-1] + bytes([content[-1] ^ 1]), content + b"\n"):
            Path(file).write_bytes(changed)
            assert "was changed" in ran(f"model verify {file} --from {address}", code=2)
        Path(file).write_bytes(content)
    assert len(models) == 1, "card and weights name the same model"
    shutil.copy("card.md.sig", "m.safetensors.sig")
    assert "another file: 'card.md'" in ran(f"model verify m.safetensors --from {address}", code=2)
    Path("card.md.sig").write_text(re.sub("(?m)^plan: .", "plan: x", Path("card.md.sig").read_text()))
    assert "altered, or forged" in ran(f"model verify card.md --from {address}", code=2)
    Path("card.md.sig").unlink()
    assert "cannot be read" in ran(f"model verify card.md --from {address}", code=2)


def test_member_signature_verifies_against_federation_ca(ran: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("time.time", lambda: 1.9e9)
    authority, impostor = (Authority.create(Path(name), "hearts", 1.9e9) for name in ("a", "b"))
    for name, home, issuer in (("north", "n", authority), ("south", "s", authority), ("north", "forged", impostor)):
        enrol_node(issuer, name, home)
    ran("export run m.safetensors --home n")
    assert "has a valid signature" in ran(f"model verify m.safetensors --from {NORTH} --home s")
    assert "signed by hansa://hearts/node/north, not by" in ran(
        "model verify m.safetensors --from hansa://hearts/node/south --home s", code=2
    )
    ran("export run m.safetensors --home forged")
    assert "no valid certificate from this federation" in ran(
        f"model verify m.safetensors --from {NORTH} --home s", code=2
    )
    # A member attaches another member's certificate to its own signature.
    ran("export run m.safetensors --home n")
    borrowed = re.search(r"certificate: \S+", Path("m.safetensors.sig").read_text())
    ran("export run m.safetensors --home s")
    assert borrowed is not None
    Path("m.safetensors.sig").write_text(
        re.sub(r"certificate: \S+", borrowed[0], Path("m.safetensors.sig").read_text())
    )
    assert "not signed by" in ran(f"model verify m.safetensors --from {NORTH} --home s", code=2)


@pytest.mark.slow
def test_invalid_signer_options_are_rejected(ran: Run) -> None:
    address = json.loads(ran("model key own --json"))["address"]
    assert "mutually exclusive" in ran("export run m.md --key own --home n", code=2)
    assert "Missing option '--from'" in ran("model verify m.md", code=2)
    assert "No such option" in ran("watermark detect m.md --key own --home n", code=2)
    assert "--home applies only" in ran(f"model verify m.md --from {address} --home n", code=2)
    assert "invalid address" in ran("model verify m.md --from north", code=2)


def test_line_break_in_run_metadata_cannot_inject_field(ran: Run) -> None:
    ran("model key own")
    status = Path("run/status.json")
    status.write_text(json.dumps({**json.loads(status.read_text()), "digest": f"d1\nsha256: {'0' * 64}"}))
    assert "field 'plan' must not contain a line break" in ran("export run m.safetensors --key own", code=2)
    assert not Path("m.safetensors.sig").exists()
