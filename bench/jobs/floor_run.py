"""The work that the job of ``bench.jobs.trees`` cannot avoid, on arrays of its sizes and without Hansa's runtime.

The commands are ``simulate TREES``, ``server PORT TREES`` and ``site PORT TREES``. They write into the current folder, and the
server puts its time into the file ``seconds``. They leave out TLS, gRPC, workers, the tables, the search for splits and
the evaluation, so their time is a lower bound.
"""

import hashlib
import importlib
import os
import signal
import socket
import sqlite3
import sys
import time
from pathlib import Path

import numpy as np
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes

SITES = 3
DEPTH = 6
BINS = 64

# These are the job's means, rounded down. Sibling subtraction spares a level more than half of a site's rows.
COLUMNS = 73
LEAVES = 2
ROWS = 280
REQUEST_BYTES = 3_000
ANSWER_BYTES = 36_000
CHECKPOINT_BYTES = 400_000

CODES = np.random.default_rng(0).integers(BINS, size=(COLUMNS, ROWS), dtype=np.uint8)
KEY = Ed25519PrivateKey.from_private_bytes(bytes(32))


def load_kernels():
    return importlib.import_module("hansa.learners.boosting.numpy_kernels")


def compute_answer(kernels):
    """Build a level's histograms, and add a mask for each peer."""
    histograms = np.zeros((LEAVES, COLUMNS, BINS, 3))
    kernels.accumulate(
        CODES, np.arange(COLUMNS), np.arange(ROWS), np.zeros(ROWS, np.int32), np.ones((ROWS, 2)), histograms
    )

    answer = histograms.ravel()[: ANSWER_BYTES // 8].astype(np.uint64)
    for _ in range(SITES - 1):
        cipher = Cipher(algorithms.AES256(os.urandom(32)), modes.CTR(bytes(16)))
        answer += np.frombuffer(cipher.encryptor().update(bytes(ANSWER_BYTES)), np.uint64)
    return answer.tobytes()


def append_durably(name, content):
    with Path(name).open("ab") as file:
        file.write(content)
        file.flush()
        os.fsync(file.fileno())


def save_checkpoint():
    append_durably("rounds", bytes(300))
    append_durably("draft", bytes(CHECKPOINT_BYTES))
    Path("draft").replace("checkpoint")


def open_journal():
    journal = sqlite3.connect(f"{os.getpid()}.db", isolation_level=None)
    journal.executescript("PRAGMA journal_mode=WAL; PRAGMA synchronous=FULL; CREATE TABLE messages (body BLOB)")
    return journal


def commit(journal, body):
    journal.execute("REPLACE INTO messages (rowid, body) VALUES (1, ?)", (body,))


def simulate(trees):
    for library in ("typer", "rich.console", "msgspec", "jinja2", "safetensors.numpy"):
        importlib.import_module(library)
    kernels = load_kernels()

    for _ in range(trees):
        for _ in range(DEPTH * SITES):
            compute_answer(kernels)
        save_checkpoint()
    os._exit(0)  # the interpreter's clean-up is avoidable


def serve(port, trees):
    journal = open_journal()
    listener = socket.create_server(("127.0.0.1", port))
    print("listening", flush=True)
    sites = [listener.accept()[0] for _ in range(SITES)]

    start = time.perf_counter()
    for _ in range(trees):
        for _ in range(DEPTH):
            for site in sites:
                site.sendall(bytes(REQUEST_BYTES))
            load_kernels()
            commit(journal, b"".join(receive_answer(site) for site in sites))
        save_checkpoint()

    Path("seconds").write_text(str(time.perf_counter() - start), encoding="ascii")
    print("trained", flush=True)


def receive_answer(site):
    signature = site.recv(64, socket.MSG_WAITALL)
    answer = site.recv(ANSWER_BYTES, socket.MSG_WAITALL)
    KEY.public_key().verify(signature, hashlib.sha256(answer).digest())
    return answer


def answer_requests(port, trees):
    journal = open_journal()
    server = socket.create_connection(("127.0.0.1", port))
    server.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

    for _ in range(trees * DEPTH):
        server.recv(REQUEST_BYTES, socket.MSG_WAITALL)
        answer = compute_answer(load_kernels())
        commitment = KEY.sign(hashlib.sha256(answer).digest())

        # Both the audit log and the journal hold a message before it leaves.
        append_durably(f"{os.getpid()}.log", KEY.sign(commitment))
        commit(journal, answer)
        server.sendall(commitment + answer)


if __name__ == "__main__":
    command, *numbers = sys.argv[1:]
    {"simulate": simulate, "server": serve, "site": answer_requests}[command](*map(int, numbers))
    signal.pause()
