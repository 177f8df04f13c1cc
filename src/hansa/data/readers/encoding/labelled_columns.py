"""Lets the options of training name the values of a labelled column by their codes or by their labels.

A reader chooses between the two with the source's options. A plan's options and variables apply only afterwards.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from hansa.core.table.value_labels import ValueLabels
from hansa.data.readers.cells.labelled import show_codes
from hansa.data.readers.cells.typed import get_labels
from hansa.data.readers.encoding.outcomes import is_indicator
from hansa.data.readers.raw_table import RawTable
from hansa.data.readers.table_options import TableOptions
from hansa.data.readers.value_labels import uses_labels


def settle_labels(table: RawTable, options: TableOptions) -> tuple[RawTable, TableOptions]:
    """Return the table with the codes of the columns whose codes the options need, and options that name what it shows."""
    columns = dict(table.columns)
    for name, cells in table.columns.items():
        labelled = get_labels(cells)
        if labelled is None:
            continue

        dictionary = labelled.dictionary
        shows_labels = dictionary.shows_labels and not _needs_codes(name, dictionary, options)
        if not shows_labels:
            columns[name] = show_codes(cells)

        if name == options.event:
            options = replace(
                options,
                event_value=_respell(options.event_value, dictionary, shows_labels),
                competing_value=_respell(options.competing_value, dictionary, shows_labels),
            )
        if name == options.target and options.positive_class:
            classes = _respell([options.positive_class], dictionary, shows_labels)

            # A label such as "unknown" may have several codes. The option takes one class, so it then stays as written.
            if len(classes) == 1:
                options = replace(options, positive_class=classes[0])

    return replace(table, columns=columns), options


def _needs_codes(name: str, dictionary: ValueLabels, options: TableOptions) -> bool:
    """Return whether a column must show its codes. If an option names a code, it then agrees with sites that lack labels."""
    # The reader has chosen labels, so only a role or a codebook entry from the plan can still overrule that choice.
    if not uses_labels(name, dict(dictionary.declared), measure="unknown", requested=True, options=options):
        return True

    # The codebook lists this column's labels, or `uses_labels` would have chosen the codes.
    if name in options.codebook:
        return False

    # Without `event_value`, the values must tell an event themselves. Labels such as yes do, and otherwise only codes can.
    if name == options.event and not options.event_value:
        return not any(is_indicator(label) for _, label in dictionary.declared)

    named: Sequence[str] = ()
    if name == options.event:
        named = (*options.event_value, *options.competing_value)
    elif name == options.target:
        named = [options.positive_class]
    return any(dictionary.is_code(value) and not dictionary.is_label(value) for value in named)


def _respell(values: Sequence[str], dictionary: ValueLabels, shows_labels: bool) -> tuple[str, ...]:
    """Return values as a column spells them."""
    is_shown = dictionary.is_label if shows_labels else dictionary.is_code

    texts = []
    for value, entries in zip(values, dictionary.match(values).entries, strict=True):
        if is_shown(value) or not entries:
            texts.append(value)
        elif shows_labels:
            texts += [dictionary.labels[entry] or value for entry in sorted(entries)]
        else:
            texts += [dictionary.code_texts[entry] for entry in sorted(entries)]
    return tuple(dict.fromkeys(texts))
