"""A small source of each scheme, and a value for each of its options that changes the examples."""

import json

import numpy as np
import pandas as pd
import pytest

from tests.generated.file_forms import FORMS

ROWS = 40
HERE = "tests.generated.source_cases"

FILE_OPTIONS = {
    *("test", "x_test", "y_test", "test_split", "split", "config", "query", "query_file", "table", "sheet", "catalog"),
    *("header", "delimiter", "encoding", "skiprows", "format", "n_features", "zero_based", "value_labels", "corrupt"),
    *("decimal", "thousands", "na_values", "keep_default_na", "parse_dates", "date_format", "codebook_mismatch"),
    *("columns", "tables", "study"),
}
"""These locate, parse or map one machine's files, except for ``study``, which a run sets itself."""

_TABLE = {
    "target": "grade",
    "party": "site",
    "drop": "age",
    "encode": "grade",
    "missing": "drop",
    "categories": "ordinal",
    "drop_first": "yes",
    "codebook": {"age": {"mean": 50.0, "std": 10.0}},
    "threshold": 2,
    "positive_class": "0",
    "features": "age",
    "task": "regression",
    "standardize": "party",
    "split_by": "time:age",
    "weight": "grade",
    "ids": "visit",
    "event": "sick",
    "event_value": "2",
    "competing_value": "1",
    "horizon": 50,
    "exposure": "grade",
    "person": "mrn",
}
_ARRAYS = {
    "x": "z",
    "y": "other",
    "party": "site",
    "scale": 4,
    "shape": "2,2",
    "standardize": "party",
    "split_by": "time",
}
VALUES = {
    "npz": {**_ARRAYS, "weight": "survey"},
    "hf": _ARRAYS,
    "sklearn": _ARRAYS,
    "folder": {
        "size": 6,
        "channels": 1,
        "normalize": "imagenet",
        "mean": 0.3,
        "std": 0.2,
        "augment": "flip",
        "transform": f"{HERE}:read_corner",
        "test_transform": f"{HERE}:read_corner",
        "classes": "dog,cat",
        "codebook": {"label": {"categories": ["dog", "cat"]}},
    },
    "text": {
        "tokenizer": "reversed",
        "max_length": 2,
        "task": "causal_lm",
        "text": "title",
        "label": "mood",
        "prompt": "title",
        "response": "text",
        "messages": "chat",
        "person": "user_id",
        "classes": "dog,cat",
        "codebook": {"label": {"categories": ["dog", "cat"]}},
    },
    **{scheme: {"options": 3} for scheme in ("python", "loader", "site")},
}
_COMPANIONS = {
    "threshold": {"target": "grade"},
    "positive_class": {"target": "sick"},
    "event": {"target": "age"},
    "event_value": {"target": "age", "event": "grade"},
    "competing_value": {"target": "age", "event": "grade", "event_value": "2", "horizon": 50},
    "horizon": {"target": "age", "event": "sick"},
    "categories": {"encode": "grade"},
    "drop_first": {"encode": "grade"},
    "prompt": {"response": "text", "task": "causal_lm"},
    "response": {"prompt": "title", "task": "causal_lm"},
    "messages": {"task": "causal_lm"},
}
"""The options without which another one is invalid or has no effect."""
_COLUMNS = ("age", "grade", "site", "visit", "mrn")


def choose_options(scheme, option, folder):
    """Return the options with which a plan tries one option. A new one has no value yet, and so fails here."""
    options = {**_COMPANIONS.get(option, {}), option: VALUES.get(scheme, _TABLE)[option]}
    if option == "tokenizer":
        options[option] = str(folder / options[option])
    if scheme == "libsvm":  # its columns are numbered
        text = json.dumps(options).replace("sick", "site")
        for number, column in enumerate(_COLUMNS, start=1):
            text = text.replace(column, f"f{number}")
        return json.loads(text)
    return options


def write_source(scheme, folder):
    """Write a source, and return it with the options that its owner needs to read it at all."""
    rows = np.arange(ROWS)
    rng = np.random.default_rng(0)
    arrays = {"x": rng.random((ROWS, 4)), "z": rng.random((ROWS, 4)), "other": rows % 3, "site": rows * 0}
    if scheme == "npz":
        np.savez(folder / "rows.npz", y=rows % 2, survey=rows + 1.0, **arrays)
        return f"npz:{folder / 'rows.npz'}", {}
    if scheme == "hf":
        pytest.importorskip("datasets").Dataset.from_dict({"label": rows % 2, **arrays}).save_to_disk(folder / "hf")
        return f"hf:{folder / 'hf'}", {"x": "x"}
    if scheme == "folder":
        return _write_images(folder / "images", rng), {}
    if scheme == "text":
        return _write_texts(folder), {"tokenizer": str(folder / "sorted")}
    if scheme in VALUES:
        location = {"sklearn": "iris", "python": f"{HERE}:make_arrays", "loader": f"{HERE}:make_batches", "site": ""}
        return f"{scheme}:{location[scheme]}", {}

    values = (rng.permutation(ROWS) + 30, rows % 3 + 1, rows * 0 + 1, rows + 100, rows // 2 + 1)
    table = pd.DataFrame(dict(zip(_COLUMNS, values, strict=True)))
    if scheme == "libsvm":
        pytest.importorskip("sklearn.datasets").dump_svmlight_file(
            table, rows % 2, str(folder / "a.svm"), zero_based=False
        )
        return f"libsvm:{folder / 'a.svm'}", {"target": "label"}
    return FORMS[scheme](table.assign(sick=rows % 2), folder / "rows"), {"target": "sick"}


def _write_images(folder, rng):
    image = pytest.importorskip("PIL.Image")
    for index in range(10):
        path = folder / ("cat", "dog")[index % 2] / f"{index}.png"
        path.parent.mkdir(parents=True, exist_ok=True)
        image.fromarray(rng.integers(0, 255, (8, 8, 3), np.uint8)).save(path)
    return f"folder:{folder}"


def _write_texts(folder):
    tokenizers = pytest.importorskip("tokenizers")
    transformers = pytest.importorskip("transformers")
    words = ["<unk>", "<pad>", "<eos>", *map(str, range(10))]
    for name, order in {"sorted": words, "reversed": words[::-1]}.items():
        backend = tokenizers.Tokenizer(
            tokenizers.models.WordLevel({word: order.index(word) for word in words}, "<unk>")
        )
        backend.pre_tokenizer = tokenizers.pre_tokenizers.Whitespace()
        tokenizer = transformers.PreTrainedTokenizerFast(tokenizer_object=backend, pad_token="<pad>", eos_token="<eos>")
        tokenizer.save_pretrained(folder / name)

    chat = [{"role": "user", "content": "1"}, {"role": "assistant", "content": "2"}]
    records = [
        {"text": f"{row} 1 2 3", "title": f"4 {row}", "label": ("cat", "dog")[row % 2], "mood": row % 3, "chat": chat}
        | {"user_id": row // 2}
        for row in range(10)
    ]
    (folder / "notes.jsonl").write_text("\n".join(map(json.dumps, records)))
    return f"text:{folder / 'notes.jsonl'}"


def read_corner(image):
    return pytest.importorskip("torch").tensor(np.array(image)[:2, :2] / 255)


def make_arrays(options=1):
    return np.arange(ROWS * 4.0).reshape(ROWS, 4) * options, np.arange(ROWS) % 2


def make_batches(split, options=1):
    return list(zip(*make_arrays(options), strict=True))


def make_image_model():
    """Return a model that accepts only greyscale images of 6 by 6 pixels."""
    nn = pytest.importorskip("torch").nn
    return nn.Sequential(nn.Flatten(), nn.Linear(36, 2))
