"""Coverage-guided fuzzing of the targets, one at a time: ``python -m tests.fuzzing.run_atheris SECONDS [TARGET ...]``.

It needs ``atheris``, which is not a dependency. Failing inputs are written to ``crash-*`` in the current directory.
"""

from __future__ import annotations

import contextlib
import os
import sys
import tempfile
from pathlib import Path


def fuzz(name: str, seconds: str, corpus: str) -> None:
    """Run libFuzzer, which ends the process."""
    import atheris

    from hansa.errors import HansaError
    from tests.fuzzing.targets import build_targets

    sample, parse, _ = build_targets()[name]
    Path(corpus, "sample").write_bytes(sample)

    def check(data: bytes) -> None:
        with contextlib.suppress(HansaError):
            parse(data)

    limits = [f"-max_total_time={seconds}", "-max_len=20000", "-timeout=30", "-verbosity=0", "-print_final_stats=1"]
    atheris.Setup([sys.argv[0], corpus, *limits], check)
    atheris.Fuzz()


def main(seconds: str, *names: str) -> int:
    """Return the number of targets that failed."""
    import atheris

    with atheris.instrument_imports(include=["hansa"]):
        from tests.fuzzing.targets import build_targets
    failures = 0
    for name in [name for name in build_targets() if name in names or not names]:
        sys.stderr.write(f"target: {name}\n")
        with tempfile.TemporaryDirectory() as corpus:
            if not (child := os.fork()):
                try:
                    fuzz(name, seconds, corpus)
                finally:
                    os._exit(1)
            failures += os.waitpid(child, 0)[1] != 0
    return failures


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
