"""The ``text:`` source: raw text, labelled text, instructions or chats, tokenized as they are read."""

from __future__ import annotations

import glob
from collections.abc import Mapping, Sequence
from dataclasses import replace
from hashlib import sha256
from itertools import islice
from pathlib import Path
from typing import Any, Final
from unicodedata import normalize

from hansa.core.examples import LocalData
from hansa.data import conversion
from hansa.data.codebook import get_categories
from hansa.data.lazy.parties import LocalDataset
from hansa.data.lazy.text_fields import TASKS, Fields, find_fields
from hansa.data.lazy.text_files import FORMATS, Records, detect_format
from hansa.data.option_values import Names, parse_count, parse_list
from hansa.data.readers.csv import CsvDialect
from hansa.errors import DataError, MissingExtra, nearest

_SCHEMA_RECORDS: Final = 1000


def read_text(
    rest: str,
    *,
    tokenizer: Any = "",
    max_length: str | int = 512,
    task: str = "auto",
    text: str = "",
    label: str = "",
    prompt: str = "",
    response: str = "",
    messages: str = "",
    test: str = "",
    classes: Names = (),
    codebook: str | Mapping[str, Any] = "",
    format: str = "",
    encoding: str = "",
    delimiter: str = "",
    skiprows: str | int = 0,
) -> LocalDataset:
    """Read text lazily, in batches of ``input_ids``, ``attention_mask`` and ``labels`` that are padded dynamically.

    For a causal language model, ``labels`` are the unshifted tokens, as ``transformers`` expects, with -100 for padding
    and for all but the assistant's turns. Instructions and chats use the tokenizer's chat template if it has one.

    Args:
        rest: a file, a glob pattern or a folder: txt (an example per line), jsonl, json or csv. Uncompressed txt and
            jsonl files in UTF-8 stay on disk; the text of others is held in memory.
        tokenizer: a folder, a name on the Hugging Face Hub, or a tokenizer.
        max_length: longer examples are truncated to this many tokens.
        task: "causal_lm", "classification", "regression", or "auto" for classification if the records have a label.
        text, label: the fields of plain and labelled text; ``text`` and ``label`` by default.
        prompt, response: the fields of instructions; by default ``instruction`` or ``prompt`` (followed by ``input`` or
            ``context``), and ``response``, ``output`` or ``completion``.
        messages: the field of a chat, a list of ``role`` and ``content``; ``messages`` by default.
        test: files to use as the test set.
        classes: the class names in label order, so that parties agree even if one lacks a class. By default those of
            the codebook, or else the sorted names that occur. Non-negative integer labels need none.
        codebook: the categories of its label field are the classes; a plan's ``[codebook]`` by default.
        format: txt, jsonl, json or csv; empty follows each file's extension.
        encoding, delimiter, skiprows: as for ``csv:``.
    """
    name = f"text:{rest}"
    length = parse_count("max_length", max_length)

    try:
        from hansa.data.lazy import tokens
    except ImportError as error:
        raise MissingExtra(f"source {name}", "lora") from error

    _check_options(name, tokenizer != "", length, task, format)
    dialect = CsvDialect((), delimiter, encoding, parse_count("skiprows", skiprows))
    sets = [_open_records(pattern, format, dialect) for pattern in (rest, *([test] if test else []))]

    # Not the first record alone: one that lacks a field would silently change the task.
    keys = dict.fromkeys(key for record in islice(sets[0], _SCHEMA_RECORDS) for key in record)
    fields = find_fields(list(keys), Fields(text, label, prompt, response, messages), task, name)
    (identity, *_), labels = zip(*(_validate(records, fields) for records in sets), strict=True)
    encoder = tokens.load_tokenizer(tokenizer) if isinstance(tokenizer, str) else tokenizer
    length = min(length, encoder.model_max_length)
    declared = parse_list(classes) or get_categories(codebook, fields.label) or get_categories(codebook, "label")
    has_classes = bool(fields.label) and task != "regression"
    found = _infer_classes([value for part in labels for value in part], name) if has_classes and not declared else ()

    def open_records(records: Records, values: Sequence[str], names: tuple[str, ...]) -> LocalData:
        targets = _encode_labels(values, names if has_classes else None, records) if fields.label else None
        dataset = tokens.TextDataset(records, fields, encoder, length, targets)
        return LocalData(lambda: dataset, size=len(dataset))

    def with_classes(names: tuple[str, ...]) -> LocalDataset:
        train, *held_out = (open_records(*pair, names) for pair in zip(sets, labels, strict=True))
        names = names if has_classes else ()
        return LocalDataset(
            train, held_out[0] if test else None, name, names, with_classes=with_classes, identity=identity
        )

    dataset = with_classes(declared or found)
    return replace(dataset, inferred_classes="distinct") if found else dataset


def _check_options(name: str, has_tokenizer: bool, max_length: int, task: str, file_format: str) -> None:
    if not has_tokenizer:
        raise DataError(f"{name} needs tokenizer=, the name or the folder of the model's tokenizer")
    if max_length < 2:
        raise DataError(f"option 'max_length' must be at least 2, not {max_length}")
    if task not in TASKS:
        raise DataError(f"invalid task={task!r}; {nearest(task, TASKS)}")
    if file_format and file_format not in FORMATS.values():
        raise DataError(f"option 'format' must be txt, jsonl, json or csv, not '{file_format}'")


def _open_records(pattern: str, file_format: str, dialect: CsvDialect) -> Records:
    location = Path(pattern)
    if location.is_dir():
        paths = [path for path in location.iterdir() if not path.name.startswith(".") and detect_format(path)]
    else:
        paths = [location] if location.exists() else list(map(Path, glob.glob(pattern)))

    files = sorted(path for path in paths if path.is_file())
    if not files:
        raise DataError(f"no txt, jsonl, json or csv file is at {pattern}")

    records = Records(files, file_format, dialect)
    if not len(records):
        raise DataError(f"{pattern} has no examples")
    return records


def _validate(records: Records, fields: Fields) -> tuple[str, list[str]]:
    """Check every record before the run, without tokenizing it; return a digest of the texts, and the labels."""
    digest = sha256()
    labels = []
    for index, record in enumerate(records):
        try:
            digest.update(str(fields.read_input(record)).encode())
            labels += [fields.read_label(record)] if fields.label else []
        except (DataError, UnicodeEncodeError) as error:
            raise DataError(f"{records.describe(index)}: {error}") from None

    return digest.hexdigest(), labels


def _infer_classes(labels: Sequence[str], name: str) -> tuple[str, ...]:
    """Return the sorted class names; none for labels that are class indices already."""
    names = tuple(sorted(set(labels)))
    if all(label.isdecimal() for label in names):
        return ()
    if all(label.removeprefix("-").replace(".", "", 1).isdecimal() for label in names) and "." in "".join(names):
        raise DataError(f"{name}: the labels are real numbers; set task=regression, or list them in classes=")

    pair = conversion.find_case_collision(names)
    if pair:
        raise conversion.case_collision_error(pair, name)
    return names


def _encode_labels(labels: Sequence[str], classes: tuple[str, ...] | None, records: Records) -> list[float]:
    """Return class indices, or numbers if ``classes`` is None."""
    indices = {normalize("NFKC", name): index for index, name in enumerate(classes or ())}
    are_indices = not any(name.isdecimal() for name in indices)
    targets: list[float] = []
    for index, label in enumerate(labels):
        if classes is None:
            try:
                targets.append(float(label))
            except ValueError:
                raise DataError(f"{records.describe(index)}: the label '{label}' is not a number") from None
        elif label in indices:
            targets.append(indices[label])
        elif are_indices and label.isdecimal() and (not classes or int(label) < len(classes)):
            targets.append(int(label))
        else:
            raise DataError(
                f"{records.describe(index)}: the label '{label}' is not in classes; {nearest(label, classes)}"
            )

    return targets
