"""The checks of a ``text:`` source's records before a run, and what becomes of those that fail.

Without DP, a faulty record is an error. Under DP, an error would tell the submitter about that record, so it is left out,
and only its owner is warned.
"""

from __future__ import annotations

import json
import warnings
from collections import Counter
from collections.abc import Sequence
from hashlib import sha256
from typing import TYPE_CHECKING, NamedTuple

from hansa.data.lazy.conversations import Conversation
from hansa.data.lazy.text_fields import Fields
from hansa.data.lazy.text_files import Records
from hansa.data.lazy.text_persons import read_person
from hansa.errors import DataError

if TYPE_CHECKING:
    from hansa.data.lazy.tokens import TextDataset


class CheckedRecords(NamedTuple):
    """Valid training or test records.

    Args:
        records, labels, persons: the records, with each one's label if the source has labels, and its person.
        digest: the SHA-256 digest of the texts.
        n_source_persons: the number of persons before any record is left out.
    """

    records: Records
    labels: list[str]
    persons: list[str]
    digest: str
    n_source_persons: int

    def select(self, positions: Sequence[int]) -> CheckedRecords:
        """Return the records at these positions."""
        return self._replace(
            records=self.records.select(positions),
            labels=[self.labels[position] for position in positions] if self.labels else [],
            persons=[self.persons[position] for position in positions],
        )


def check_fields(records: Records, fields: Fields, person: str, *, is_private: bool) -> CheckedRecords:
    """Check every record without tokenizing it, and find its person.

    Without the field ``person``, a record is named by its content, so that no other record decides its side of the split.
    The copies of a language model's record then are one person, because it is repetition that makes a model memorize a text.

    Raises:
        DataError: a record is invalid; under DP, all are.
    """
    digest = sha256()
    valid_rows: list[int] = []
    labels: list[str] = []
    content_names: list[str] = []
    problems: list[str] = []
    for index, record in enumerate(records):
        try:
            content = _serialize(fields.read_input(record))
            label = fields.read_label(record) if fields.label else ""
        except DataError as error:
            problems.append(f"{records.describe(index)}: {error}")
            if not is_private:
                raise DataError(problems[0]) from None
            continue

        digest.update(content)
        valid_rows.append(index)
        labels.append(label)
        content_names.append(sha256(content).hexdigest()[:32] + label)

    if not valid_rows:
        raise DataError(problems[0])
    _warn_of_invalid(problems, len(records))

    if person:
        identifiers = [read_person(record, person) for record in records]
        if not any(identifiers):
            raise DataError(f"the field '{person}' for person is empty in every record; name the field of identifiers")
        persons = [identifiers[index] for index in valid_rows]
        n_persons = len(set(identifiers))
    else:
        persons = _number_copies(content_names) if fields.label else content_names
        n_persons = len(set(persons)) + len(problems)

    valid_records = records.select(valid_rows)
    return CheckedRecords(valid_records, labels if fields.label else [], persons, digest.hexdigest(), n_persons)


def _serialize(example: str | Conversation) -> bytes:
    text = example if isinstance(example, str) else json.dumps(vars(example), ensure_ascii=False)
    try:
        return text.encode()
    except UnicodeEncodeError:
        raise DataError("it has half of a character, as where an emoji was cut; correct the record") from None


def _number_copies(names: Sequence[str]) -> list[str]:
    """Return the names with a number that tells equal ones apart."""
    copies: Counter[str] = Counter()
    numbered = []
    for name in names:
        copies[name] += 1
        numbered.append(f"{name}/{copies[name]}")
    return numbered


def check_tokens(checked: CheckedRecords, dataset: TextDataset, *, is_private: bool) -> CheckedRecords:
    """Tokenize a language model's records, and return those that fit its length. ``dataset`` reads them.

    The plan chooses the length and the template. Under DP, not even the number of records may depend on these, so all are
    returned, and the dataset gives those that it cannot use no labels.

    Raises:
        DataError: without DP, the template cannot render a record, or none fits.
    """
    from hansa.data.lazy.tokens import TooLongError

    fitting_rows: list[int] = []
    too_long: list[str] = []
    problems: list[str] = []
    for index in range(len(dataset)):
        try:
            dataset.encode(index)
        except TooLongError as error:
            too_long.append(f"{checked.records.describe(index)}: {error}")
        except DataError as error:
            problems.append(f"{checked.records.describe(index)}: {error}")
            if not is_private:
                raise DataError(problems[0]) from None
        else:
            fitting_rows.append(index)

    _warn_of_invalid(problems, len(dataset))
    if too_long:
        finding = (
            f"{len(too_long):,} of {len(dataset):,} examples are longer than max_length, {dataset.max_length:,} tokens"
        )
        remedy = "split them, or allow more tokens, with a base that has a longer context if necessary"
        if not (fitting_rows or is_private):
            raise DataError(f"{finding} ({too_long[0]}); {remedy}")
        warnings.warn(f"{finding}, and are left out (first: {too_long[0]}); {remedy}", stacklevel=2)

    return checked if is_private else checked.select(fitting_rows)


def _warn_of_invalid(problems: Sequence[str], total: int) -> None:
    if problems:
        warnings.warn(f"{len(problems):,} of {total:,} records are left out (first: {problems[0]})", stacklevel=3)
