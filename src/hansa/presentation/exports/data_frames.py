"""An answer's table, or that of a party's result, as a pandas data frame."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from hansa.config.extras import from_site, require
from hansa.core.tensor import Array
from hansa.presentation.answer_view import AnswerView
from hansa.presentation.exports.sheets import make_sheet


def make_data_frame(answer: AnswerView) -> Any:
    """Return an answer's own table, indexed by its row labels, with the notes and remarks in ``attrs``.

    Raises:
        MissingExtra: pandas is not installed.
    """
    require("Answer.to_pandas", [from_site("pandas")])
    import pandas as pd

    # The columns are keyed by position at first, because two of them may have the same name.
    frame = pd.DataFrame(dict(enumerate(answer.list_cells())), index=pd.Index(answer.rows, dtype=str))
    frame.columns = pd.Index(answer.names, dtype=str)

    sheet = make_sheet(answer)
    frame.attrs = {"notes": dict(sheet.notes), "remarks": list(sheet.remarks)}
    return frame


def collect_rows(columns: Sequence[str], rows: Sequence[Sequence[Any]]) -> Any:
    """Return rows as a data frame with these columns.

    Raises:
        MissingExtra: pandas is not installed.
    """
    require("to_pandas", [from_site("pandas")])
    import pandas as pd

    return pd.DataFrame(rows, columns=columns)


def collect_columns(columns: Mapping[str, Array]) -> Any:
    """Return columns of one length as a data frame.

    Raises:
        MissingExtra: pandas is not installed.
    """
    require("to_pandas", [from_site("pandas")])
    import pandas as pd

    return pd.DataFrame(dict(columns))
