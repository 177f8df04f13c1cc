"""Runs the commands of a rehearsal in the test's process and working folder."""

import io
import json
from contextlib import redirect_stderr, redirect_stdout

import pandas as pd

from hansa.cli.app import main


def hansa(*words, code=0):
    """Return a command's output, or its error if it is to fail."""
    with redirect_stdout(io.StringIO()) as out, redirect_stderr(io.StringIO()) as err:
        try:
            main([str(word) for word in words])
        except SystemExit as end:
            exit_code = end.code or 0

    assert exit_code == code, err.getvalue()
    return (err if code else out).getvalue()


def predict_risks(run, file, event, *options):
    """Return a model's probability of the event for each row of a file."""
    rows = json.loads(hansa("predict", run, file, "--probabilities", "--json", *options))
    return pd.DataFrame(rows)[f"probability_{event}"].to_numpy()
