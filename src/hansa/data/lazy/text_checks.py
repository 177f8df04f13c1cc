"""The checks of a ``text:`` source's records before a run, and what becomes of those that fail.

Without DP, a faulty record is an error. Under DP, an error would tell the submitter about that record, so it is left out,
and only its owner is warned.
"""

from __future__ import annotations

import warnings
from collections import Counter
from collections.abc import Sequence
from hashlib import sha256
from typing import TYPE_CHECKING, NamedTuple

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
        digest: that of the texts.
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
    valid, labels, persons, problems = [], [], [], []
    identifiers = set()
    copies: Counter[str] = Counter()
    for index, record in enumerate(records):
        identifier = read_person(record, person) if person else ""
        identifiers.add(identifier)
        try:
            content = str(fields.read_input(record)).encode()
            label = fields.read_label(record) if fields.label else ""
        except (DataError, UnicodeEncodeError) as error:
            problems.append(f"{records.describe(index)}: {error}")
            if not is_private:
                raise DataError(problems[0]) from None
            continue

        digest.update(content)
        valid.append(index)
        if not person:
            identifier = sha256(content).hexdigest()[:32] + label
        if fields.label:
            labels.append(label)
        if fields.label and not person:
            copies[identifier] += 1
            identifier = f"{identifier}/{copies[identifier]}"
        persons.append(identifier)

    if not valid:
        raise DataError(problems[0])
    if person and identifiers == {""}:
        raise DataError(f"the field '{person}' for person is empty in every record; name the field of identifiers")

    _warn_of_invalid(problems, len(records))
    n_persons = len(identifiers) if person else len(records)
    return CheckedRecords(records.select(valid), labels, persons, digest.hexdigest(), n_persons)


def check_tokens(checked: CheckedRecords, dataset: TextDataset, *, is_private: bool) -> CheckedRecords:
    """Tokenize a language model's records, and return those that fit its length. ``dataset`` reads them.

    The plan chooses the length and the template. Under DP, not even the number of records may depend on these, so all are
    returned, and the dataset gives those that it cannot use no labels.

    Raises:
        DataError: without DP, the template cannot render a record, or none fits.
    """
    from hansa.data.lazy.tokens import TooLongError

    fitting, too_long, problems = [], [], []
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
            fitting.append(index)

    _warn_of_invalid(problems, len(dataset))
    if too_long:
        finding = (
            f"{len(too_long):,} of {len(dataset):,} examples are longer than max_length, {dataset.max_length:,} tokens"
        )
        remedy = "split them, or allow more tokens, with a base that has a longer context if necessary"
        if not (fitting or is_private):
            raise DataError(f"{finding} ({too_long[0]}); {remedy}")
        warnings.warn(f"{finding}, and are left out (first: {too_long[0]}); {remedy}", stacklevel=2)

    return checked if is_private else checked.select(fitting)


def _warn_of_invalid(problems: Sequence[str], total: int) -> None:
    if problems:
        warnings.warn(f"{len(problems):,} of {total:,} records are left out (first: {problems[0]})", stacklevel=3)
