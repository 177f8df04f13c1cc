"""Run R on the pooled rows, as the oracle of a statistical method. A test skips if R or a package is missing."""

import json
import shutil
import subprocess
import tempfile
from pathlib import Path

import pandas as pd
import pytest

_MISSING_PACKAGE = 77

_SCRIPT = """
for (path in list.files(pattern = "[.]csv$")) {{
  assign(sub("[.]csv$", "", path), read.csv(path, na.strings = "", check.names = FALSE, blank.lines.skip = FALSE))
}}

result <- tryCatch({{
  loadNamespace("jsonlite")
{code}
}}, packageNotFoundError = function(error) {{
  cat(conditionMessage(error))
  quit(status = {missing_package})
}})

jsonlite::write_json(result, "result.json", digits = NA, auto_unbox = TRUE, na = "null", dataframe = "columns", force = TRUE)
"""


def run_r(code, **tables):
    """Return the value of the code's last expression, in which each of ``tables`` is a data frame.

    A named list becomes a dictionary, a matrix a list of rows, and NA becomes None. Loading a package takes R about a second,
    so ask for many numbers at once.
    """
    if shutil.which("Rscript") is None:
        pytest.skip("R is not installed")

    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        for table_name, table in tables.items():
            pd.DataFrame(table).to_csv(folder / f"{table_name}.csv", index=False)
        (folder / "oracle.R").write_text(_SCRIPT.format(code=code, missing_package=_MISSING_PACKAGE))

        command = ["Rscript", "--vanilla", "oracle.R"]
        process = subprocess.run(command, cwd=folder, capture_output=True, text=True, timeout=900, check=False)
        if process.returncode == _MISSING_PACKAGE:
            pytest.skip(process.stdout)

        assert process.returncode == 0, process.stderr
        return json.loads((folder / "result.json").read_text())


def load_r_data(name):
    """Return a data set of an R package, such as ``"survival::cgd"``. Its factors become strings."""
    return pd.DataFrame(run_r(f"rows <- as.data.frame({name}); rownames(rows) <- NULL; rows"))
