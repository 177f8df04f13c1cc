"""The ``text:`` source: raw text, labelled text, instructions or chats, tokenized as they are read."""

from __future__ import annotations

import warnings
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import astuple, replace
from itertools import islice
from pathlib import Path
from typing import Any, Final
from unicodedata import normalize

from hansa.config.file_patterns import match_tables
from hansa.config.source_options import describe_recipe
from hansa.core.examples import LocalData
from hansa.data import conversion
from hansa.data.codebook import get_categories
from hansa.data.entry_points import get_caller_context
from hansa.data.lazy.parties import LocalDataset
from hansa.data.lazy.text_checks import CheckedRecords, check_fields, check_tokens
from hansa.data.lazy.text_fields import TASKS, Fields, find_fields
from hansa.data.lazy.text_files import FORMATS, Records, detect_format
from hansa.data.lazy.text_persons import flatten
from hansa.data.option_values import Names, parse_count, parse_list
from hansa.data.readers.csv import CsvDialect
from hansa.errors import DataError, MissingExtra, nearest

_SCHEMA_RECORDS: Final = 1000
"""The number of records from whose keys the fields are chosen."""


def read_text(
    rest: str,
    *,
    tokenizer: Any = "",
    max_length: str | int | None = None,
    task: str = "auto",
    text: str = "",
    label: str = "",
    prompt: str = "",
    response: str = "",
    messages: str = "",
    person: str = "",
    test: str = "",
    classes: Names = (),
    codebook: str | Mapping[str, Any] = "",
    codebook_mismatch: str = "error",
    format: str = "",
    encoding: str = "",
    delimiter: str = "",
    skiprows: str | int = 0,
) -> LocalDataset:
    """Read text lazily, in batches of ``input_ids``, ``attention_mask`` and ``labels`` that are padded dynamically.

    For a causal language model, ``labels`` are the unshifted tokens, as ``transformers`` expects, with -100 for padding
    and for all but the assistant's turns. Instructions and chats use the tokenizer's chat template if it has one, and get
    the labels that TRL gives them. A chat may be in OpenAI's, ShareGPT's, Alpaca's or TRL's format, with tools, tool calls
    and reasoning. A record of which something would not reach the text is refused, and under DP it is left out.

    Args:
        rest: a file, a glob pattern or a folder: txt (an example per line), jsonl, json or csv. Uncompressed txt and
            jsonl files in UTF-8 stay on disk; the text of others is held in memory.
        tokenizer: a folder, a name on the Hugging Face Hub, or a tokenizer.
        max_length: the most tokens of an example; by default the context of the tokenizer's model. A language model's longer
            examples are left out, and a warning counts them. A labelled text is truncated.
        task: "causal_lm", "classification", "regression", or "auto" for classification if the records have a label.
        text, label: the fields of plain and labelled text; ``text`` and ``label`` by default.
        prompt, response: the fields of instructions; by default ``instruction`` or ``prompt`` (followed by ``input`` or
            ``context``), and ``response``, ``output`` or ``completion``.
        messages: the field of a chat, a list of ``role`` and ``content``; ``messages`` by default.
        person: the field that identifies each record's person, such as ``customer_id`` or ``metadata.user``. A person's
            records stay on one side of the split, and DP-SGD protects them together.
        test: files to use as the test set.
        classes: the class names in label order, so that parties agree even if one lacks a class. By default those of
            the codebook, or else the sorted names that occur. Non-negative integer labels need none.
        codebook: the categories of its label field are the classes; a plan's ``[codebook]`` by default.
        codebook_mismatch: "error", or "adjust" to leave out the records of a class that is not listed, with a warning.
        format: txt, jsonl, json or csv; empty follows each file's extension.
        encoding, delimiter, skiprows: as for ``csv:``.
    """
    name = f"text:{rest}"
    context = get_caller_context()
    stated_length = None if max_length is None else parse_count("max_length", max_length)

    try:
        from hansa.data.lazy import tokens
    except ImportError as error:
        raise MissingExtra(f"source {name}", "lora") from error

    _check_options(name, tokenizer != "", stated_length, task, format)
    if codebook_mismatch not in ("error", "adjust"):
        raise DataError(f"option 'codebook_mismatch' must be error or adjust, not '{codebook_mismatch}'")

    dialect = CsvDialect(delimiter=delimiter, encoding=encoding, skiprows=parse_count("skiprows", skiprows))
    train_records = open_records(rest, format, dialect)
    test_records = open_records(test, format, dialect) if test else None

    chosen_fields = Fields(text=text, label=label, prompt=prompt, response=response, messages=messages)
    fields = find_fields(_list_keys(train_records, is_private=context.is_private), chosen_fields, task, name)
    if person:
        _check_person(person, _list_keys(map(flatten, train_records), is_private=context.is_private), fields, name)

    encoder = tokens.load_tokenizer(tokenizer) if isinstance(tokenizer, str) else tokenizer
    length = tokens.find_max_length(encoder, stated_length)

    def check(records: Records, person: str) -> CheckedRecords:
        checked = check_fields(records, fields, person, is_private=context.is_private)
        if fields.label or context.uses_stand_ins:
            return checked
        dataset = tokens.TextDataset(checked.records, fields, encoder, length, None)
        return check_tokens(checked, dataset, is_private=context.is_private)

    train_split = check(train_records, person)
    test_split = None if test_records is None else check(test_records, "")

    has_classes = bool(fields.label) and task != "regression"
    declared_classes = (
        parse_list(classes) or get_categories(codebook, fields.label) or get_categories(codebook, "label")
    )
    if codebook_mismatch == "adjust" and has_classes and declared_classes and not parse_list(classes):
        train_split = _drop_unlisted_classes(train_split, declared_classes)
        test_split = None if test_split is None else _drop_unlisted_classes(test_split, declared_classes)

    inferred_classes: tuple[str, ...] = ()
    if has_classes and not declared_classes:
        test_labels = [] if test_split is None else test_split.labels
        inferred_classes = _infer_classes(train_split.labels + test_labels, name)

    # Under example-level DP, one person's records must not add a class to the model.
    if inferred_classes and context.drops_unique:
        inferred_classes = context.classes or _list_shared_classes(train_split, inferred_classes)
        train_split = _drop_unlisted_classes(train_split, inferred_classes)
        test_split = None if test_split is None else _drop_unlisted_classes(test_split, inferred_classes)

    # The dataset is built by a function of the classes, so that it can be rebuilt with the union of all parties' classes.
    def open_split(split: CheckedRecords, class_names: tuple[str, ...]) -> LocalData:
        targets: Sequence[float] | None = None
        if has_classes:
            targets = _encode_classes(split, class_names)
        elif fields.label:
            targets = _parse_numbers(split)

        dataset = tokens.TextDataset(split.records, fields, encoder, length, targets, split.persons)
        return LocalData(lambda: dataset, size=len(dataset))

    def with_classes(class_names: tuple[str, ...]) -> LocalDataset:
        return LocalDataset(
            train=open_split(train_split, class_names),
            test=None if test_split is None else open_split(test_split, class_names),
            name=name,
            classes=class_names if has_classes else (),
            with_classes=with_classes,
            identity=train_split.digest + ("" if test_split is None else test_split.digest),
            preparation=describe_recipe("text", {"tokenizer": tokenizer, "max_length": max_length}),
            persons=tuple(train_split.persons) if person else (),
            private_persons=tuple(train_split.persons),
            n_source_persons=train_split.n_source_persons,
        )

    dataset = with_classes(declared_classes or inferred_classes)
    return replace(dataset, inferred_classes="distinct") if inferred_classes else dataset


def _check_options(name: str, has_tokenizer: bool, max_length: int | None, task: str, file_format: str) -> None:
    if not has_tokenizer:
        raise DataError(f"{name} needs tokenizer=, the name or the folder of the model's tokenizer")
    if max_length is not None and max_length < 2:
        raise DataError(f"option 'max_length' must be at least 2, not {max_length}")
    if task not in TASKS:
        raise DataError(f"invalid task={task!r}; {nearest(task, TASKS)}")
    if file_format and file_format not in FORMATS.values():
        raise DataError(f"option 'format' must be txt, jsonl, json or csv, not '{file_format}'")


def open_records(pattern: str, file_format: str, dialect: CsvDialect) -> Records:
    """Open the records of a file, of the files that match a glob pattern, or of those in a folder."""
    location = Path(pattern)
    if location.is_dir():
        paths = [path for path in location.iterdir() if not path.name.startswith(".") and detect_format(path)]
    else:
        paths = match_tables(pattern)

    # Windows would compare the paths themselves regardless of case, and so give the records another order.
    files = sorted((path for path in paths if path.is_file()), key=lambda path: path.parts)
    if not files:
        raise DataError(f"no txt, jsonl, json or csv file is at {pattern}")

    records = Records(files, file_format, dialect)
    if not len(records):
        raise DataError(f"{pattern} has no examples")
    return records


def _list_keys(records: Iterable[Mapping[str, Any]], *, is_private: bool) -> list[str]:
    """Return the records' keys. Many are sampled, because a first record that lacks one would silently change the task.

    Under DP, one record must not decide how the others are read, so only the keys of most records count.
    """
    sample = list(islice(records, _SCHEMA_RECORDS))
    counts = Counter(key for record in sample for key in record)
    return [key for key, count in counts.items() if not is_private or 2 * count > len(sample)]


def _check_person(person: str, keys: Sequence[str], fields: Fields, name: str) -> None:
    """Check that the field of the persons exists, and is none whose content the model trains on."""
    if person not in keys:
        raise DataError(f"{name} has no field '{person}' for person: {nearest(person, keys)}")
    if person.partition(".")[0] in astuple(fields):
        raise DataError(f"{name}: the field '{person}' identifies people, so it cannot also be trained on")


def _list_shared_classes(split: CheckedRecords, classes: tuple[str, ...]) -> tuple[str, ...]:
    """Return the classes that the records of at least two persons have."""
    n_persons = Counter(label for label, _ in set(zip(split.labels, split.persons, strict=True)))
    return tuple(label for label in classes if n_persons[label] > 1)


def _infer_classes(labels: Sequence[str], name: str) -> tuple[str, ...]:
    """Return the sorted class names; none for labels that are class indices already."""
    names = tuple(sorted(set(labels)))
    if all(label.isdecimal() for label in names):
        return ()

    are_numbers = all(map(_is_decimal_number, names))
    if are_numbers and any("." in label for label in names):
        raise DataError(f"{name}: the labels are real numbers; set task=regression, or list them in classes=")

    collision = conversion.find_case_collision(names)
    if collision:
        raise conversion.case_collision_error(collision, name)
    return names


def _is_decimal_number(label: str) -> bool:
    """Return whether a label consists of digits, with at most a minus sign and one decimal point."""
    return label.removeprefix("-").replace(".", "", 1).isdecimal()


def _index_labels(labels: Sequence[str], classes: tuple[str, ...]) -> list[int | None]:
    """Return each label's class index, or None. A label may be that index itself, unless a class is named by a number."""
    index_by_name = {normalize("NFKC", name): index for index, name in enumerate(classes)}
    accepts_indices = not any(name.isdecimal() for name in index_by_name)

    def find_index(label: str) -> int | None:
        if label in index_by_name:
            return index_by_name[label]
        is_valid_index = accepts_indices and label.isdecimal() and (not classes or int(label) < len(classes))
        return int(label) if is_valid_index else None

    return [find_index(label) for label in labels]


def _encode_classes(split: CheckedRecords, classes: tuple[str, ...]) -> list[int]:
    """Return each record's class index."""
    targets = []
    for position, index in enumerate(_index_labels(split.labels, classes)):
        if index is None:
            label = split.labels[position]
            location = split.records.describe(position)
            raise DataError(f"{location}: the label '{label}' is not in classes; {nearest(label, classes)}")
        targets.append(index)

    return targets


def _drop_unlisted_classes(split: CheckedRecords, classes: tuple[str, ...]) -> CheckedRecords:
    """Return the records without those of other classes than ``classes``, and warn of those."""
    indices = _index_labels(split.labels, classes)
    if None not in indices:
        return split

    first = indices.index(None)
    warnings.warn(
        f"{indices.count(None)} of {len(indices)} records have a class that the codebook does not list, first"
        f" '{split.labels[first]}' ({split.records.describe(first)}); they are left out",
        stacklevel=2,
    )
    kept = [position for position, index in enumerate(indices) if index is not None]
    return split.select(kept)


def _parse_numbers(split: CheckedRecords) -> list[float]:
    """Return each record's regression target."""
    targets = []
    for position, label in enumerate(split.labels):
        try:
            targets.append(float(label))
        except ValueError:
            raise DataError(f"{split.records.describe(position)}: the label '{label}' is not a number") from None

    return targets
