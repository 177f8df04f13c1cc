"""The language-model example runs from end to end. Its real base model takes minutes, so a tiny random one stands in."""

import json

import pytest

pytestmark = pytest.mark.slow


def test_archives_tune_a_tiny_model(run_example, tmp_path, monkeypatch):
    pytest.importorskip("trl")
    from tests.learners import hf_programs

    base = tmp_path / "base"
    hf_programs.make_llama().save_pretrained(base)
    hf_programs.make_tokenizer().save_pretrained(base)
    monkeypatch.setenv("BASE_MODEL", str(base))

    rows = ["movieId,title,genres"]
    for year in (1990, 2000, 2010):
        rows += [f"{year}{number},{text}({year}),a|b" for number, text in enumerate(hf_programs.make_texts(24, year))]
    movielens = tmp_path / "movielens"
    movielens.mkdir()
    (movielens / "movies.csv").write_text("\n".join(rows), encoding="utf-8")
    (movielens / "ratings.csv").touch()

    example = run_example("language_model", movielens)

    (local,) = example.read_row("loss                 Local only")
    assert example.read_row("Federated")[0] < local
    assert (example.folder / "result.svg").exists()

    adapters = example.folder / "results" / "adapters" / "adapter_config.json"
    assert json.loads(adapters.read_text(encoding="utf-8"))["r"] == 8
