"""One machine's mailbox, with its database and spool."""

from __future__ import annotations

from pathlib import Path

from hansa.deployment.process.spool import Spool
from hansa.deployment.store import Mailbox
from hansa.deployment.wire.worker_messages import Body
from tests.deployment.store import databases


class Machine:
    """A database, a spool and a mailbox; a crash loses what was not committed."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        folder.mkdir()
        self.open()

    def open(self) -> None:
        self.database = databases.open_database(self.folder)
        self.spool = Spool(self.folder / "spool")
        self.mailbox = Mailbox(self.database, self.spool)
        with self.database.transaction():
            self.mailbox.sweep()

    def crash(self) -> None:
        databases.crash(self.database)
        self.open()

    def files(self) -> set[str]:
        return {path.name for path in self.spool.folder.iterdir() if "." not in path.name}

    def body(self, number: int, large: bool) -> Body:
        text = f"{number}".encode()
        if large:
            return Body("t", len(text), None, self.spool.write([text]))
        return Body("t", len(text), text)
