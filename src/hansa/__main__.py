"""``python -m hansa``: the command line, where ``hansa`` itself is not on the path."""

from hansa.cli import main

if __name__ == "__main__":
    try:
        main()
    finally:
        # CPython remembers a Ctrl+C that interrupted generated code, such as that of a dataclass, even if it was handled, and
        # then ends by the signal instead of with the exit code. Evaluating any string clears that.
        eval("None")  # noqa: S307
