"""The notebook has its tutorial's prose, files, commands and output, and runs in Jupyter."""

import json
import os
import subprocess
import sys

import pytest

from docs.tools.notebooks import DOCS, TUTORIAL, cut_to_one_machine, has_notebook, make_notebook
from docs.tools.replay.comparison import matches
from docs.tools.replay.machines import Machines
from docs.tools.replay.steps import Cell, read_steps

PAGE = """\
# Title

See [another page](other.md#part) and [a paper](https://example.org/paper). ![A dot](dot.svg)

```py title="app/train.py"
print(1)
```

<!-- numbers vary -->
```console
$ cd app
$ python train.py
1
```

```python
print(2)
```

```text
2
```

The end.
"""


def test_blocks_become_cells_in_order(tmp_path):
    (tmp_path / "dot.svg").write_text("<svg/>")
    cells = make_notebook(PAGE, tmp_path)["cells"]

    introduction, environment, *sources = (cell["source"] for cell in cells)
    assert introduction == (
        "# Title\n\nSee *another page* and [a paper](https://example.org/paper). ![A dot](attachment:dot.svg)"
    )
    assert "sys.executable" in environment
    assert sources == [
        "%mkdir -p app",
        "%%writefile app/train.py\nprint(1)\n",
        "%cd app",
        "%%bash\npython train.py",
        "print(2)\n",
        "The end.",
    ]
    assert cells[0]["attachments"] == {"dot.svg": {"image/svg+xml": "PHN2Zy8+"}}
    assert [output["text"] for cell in cells for output in cell.get("outputs", ())] == ["1\n", "2\n"]


SERVER = "<!-- keeps running until: ready -->\n```console\n$ serve\n```\n"


@pytest.mark.parametrize("block", ["```console\nhub$ ls\n```\n", SERVER])
def test_tutorial_with_several_machines_or_a_server_has_no_notebook(block):
    assert has_notebook(PAGE)
    assert not has_notebook(PAGE + block)


def test_notebook_ends_before_the_section_with_several_machines():
    assert cut_to_one_machine(PAGE + "## Deploy\n\n```console\nhub$ ls\n```\n\n## Limits\n") == PAGE


def run_in_jupyter(notebook, folder, settings_folder):
    """Run all cells in a kernel, and return them with their new outputs. A cell that fails ends the test."""
    file = folder / "tutorial.ipynb"
    file.write_text(json.dumps(notebook), encoding="utf-8")

    jupyter = [sys.executable, "-c", "from nbclient.cli import main; main()"]
    environment = os.environ | {"JUPYTER_RUNTIME_DIR": str(settings_folder), "IPYTHONDIR": str(settings_folder)}
    result = subprocess.run(
        [*jupyter, "--inplace", "--startup_timeout=600", file],
        env=environment,
        capture_output=True,
        text=True,
        timeout=1800,
        check=False,
    )
    assert result.returncode == 0, result.stderr

    return json.loads(file.read_text(encoding="utf-8"))["cells"]


def read_printed_lines(cell):
    texts = ["".join(output["text"]) for output in cell["outputs"] if output.get("name") == "stdout"]
    return "".join(texts).rstrip().splitlines()


@pytest.mark.slow
@pytest.mark.skipif(sys.platform == "win32", reason="the commands need a POSIX shell")
def test_notebook_runs_in_jupyter(tmp_path):
    machines = Machines(tmp_path, [])
    folder = machines.homes[""]

    page = machines.localize(cut_to_one_machine((DOCS / TUTORIAL).read_text(encoding="utf-8")))
    cells = run_in_jupyter(make_notebook(page, (DOCS / TUTORIAL).parent), folder, tmp_path / "jupyter")

    code_cells = {"".join(cell["source"]): cell for cell in cells if cell["cell_type"] == "code"}
    assert code_cells
    assert all(cell["execution_count"] for cell in code_cells.values())
    for step in read_steps(page):
        if isinstance(step, Cell):
            printed = read_printed_lines(code_cells[step.code])
            assert matches(step.shown, printed, step.options.tolerance), printed
