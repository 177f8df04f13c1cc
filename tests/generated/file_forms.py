"""The forms in which users save one table. Each writer takes a data frame and a path without suffix, and returns a source."""

import sqlite3
from contextlib import closing

import pandas as pd
import pyreadstat


def _csv(suffix=".csv", edit=lambda frame: frame, title="", encoding="utf-8", **dialect):
    def write(frame, path):
        path = path.with_suffix(suffix)
        if title:
            path.write_text(title + edit(frame).to_csv(index=False, **dialect), encoding)
        else:
            edit(frame).to_csv(path, index=False, encoding=encoding, **dialect)
        return f"csv:{path}"

    return write


def _format_floats(template):
    def edit(frame):
        floats = frame.select_dtypes("float")
        return frame.assign(**{name: floats[name].map(template.format, na_action="ignore") for name in floats})

    return edit


def _binary(scheme, suffix, save):
    def write(frame, path):
        save(frame, path.with_suffix(suffix))
        return f"{scheme}:{path.with_suffix(suffix)}"

    return write


def _write_sqlite(frame, path):
    with closing(sqlite3.connect(path.with_suffix(".db"))) as connection:
        frame.to_sql("visits", connection, index=False, if_exists="replace")
    # Without ORDER BY, Hansa sorts the rows.
    path.with_suffix(".sql").write_text("SELECT * FROM visits ORDER BY rowid")
    return f"sql:{path.with_suffix('.db')}?query_file={path.with_suffix('.sql')}"


def _write_stata(frame, path):
    frame.to_stata(path, write_index=False, convert_dates=dict.fromkeys(frame.select_dtypes("datetime"), "td"))


def _write_jsonl(frame, path):
    frame.to_json(path, orient="records", lines=True, date_format="iso", double_precision=15)


FORMS = {
    "csv": _csv(),
    "csv_semicolons": _csv(sep=";", decimal=",", float_format="%.4f", date_format="%d.%m.%Y"),
    "csv_tabs_utf16": _csv(".tsv", sep="\t", encoding="utf-16"),
    "csv_quoted_bom": _csv(quoting=1, encoding="utf-8-sig", lineterminator="\r\n", date_format="%m/%d/%Y"),
    "csv_title": _csv(title="Export of the registry\nCreated on 1 March 2024\n\n", na_rep="n/a"),
    "csv_units": _csv(edit=_format_floats("{:.4f} kg")),
    "csv_named_months": _csv(date_format="%d%b%Y"),
    "csv_gzip": _csv(".csv.gz"),
    "parquet": _binary("parquet", ".parquet", pd.DataFrame.to_parquet),
    "feather": _binary("feather", ".feather", pd.DataFrame.to_feather),
    "jsonl": _binary("jsonl", ".jsonl", _write_jsonl),
    "excel": _binary("excel", ".xlsx", lambda frame, path: frame.to_excel(path, index=False)),
    "stata": _binary("stata", ".dta", _write_stata),
    "stata_named_csv": _binary("csv", ".dta", _write_stata),
    "spss": _binary("spss", ".sav", lambda frame, path: pyreadstat.write_sav(frame, str(path))),
    "sas": _binary("sas", ".xpt", lambda frame, path: pyreadstat.write_xport(frame, str(path))),
    "sql": _write_sqlite,
    "frame": lambda frame, path: frame,
}
