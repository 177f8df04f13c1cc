"""Runs commands as a user's script would, and checks that their JSON still has the keys of this release."""

import contextlib
import io
import json
import sys
from pathlib import Path

from hansa.cli import main


def run(*words, codes=(0,)):
    """Run a command, check its exit code, and return what it prints."""
    out = io.StringIO()
    code = 0
    try:
        with contextlib.redirect_stdout(out):
            main([str(word) for word in words])
    except SystemExit as end:
        code = end.code or 0
    assert code in codes, f"hansa {' '.join(map(str, words))} ends with {code}"
    return out.getvalue()


def list_keys(value, path=""):
    """Yield the path of each value, with its kind."""
    if isinstance(value, dict):
        # These tables have an entry for each message class, function or party that a run happens to use.
        has_names = path.endswith((".traffic", ".pace.phases", ".members"))
        for key, item in value.items():
            yield from list_keys(item, f"{path}.{'NAME' if has_names else key}")
    elif isinstance(value, list):
        for item in value:
            yield from list_keys(item, f"{path}[]")
    elif value is not None:
        yield f"{path} as {'text' if isinstance(value, str) else 'number'}"


class RecordedKeys:
    """The JSON keys of a program's commands, by title. With the flag --record, the program writes the file anew."""

    def __init__(self, file):
        self.file = Path(file)
        self.recording = "--record" in sys.argv
        self.keys = {} if self.recording else json.loads(self.file.read_text(encoding="utf-8"))

    def ask(self, title, *words, codes=(0,)):
        """Return a command's JSON, after checking that it has lost no key."""
        text = run(*words, "--json", codes=codes)
        if text.startswith('{"event"'):
            answer = [json.loads(line) for line in text.splitlines()]
        else:
            answer = json.loads(text)

        found = set(list_keys(answer))
        if self.recording:
            self.keys[title] = sorted(found)
            self.file.write_text(json.dumps(self.keys, indent=1) + "\n", encoding="utf-8")

        lost = sorted(set(self.keys[title]) - found)
        assert not lost, f"the JSON of '{title}' has lost {'; '.join(lost)}"
        return answer
