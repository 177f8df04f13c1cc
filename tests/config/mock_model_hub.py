"""A server on loopback that answers as the Hugging Face Hub does, for the one repository ``lab/net``."""

import hashlib
import json
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import unquote, urlsplit

COMMIT = "c0ffee" + "0" * 34


class MockModelHub(ThreadingHTTPServer):
    """Serves a folder. ``refusals`` maps the end of a path to the status and the headers of its answer."""

    def __init__(self, folder):
        super().__init__(("127.0.0.1", 0), _Handler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.folder = folder
        self.refusals = {}
        self.downloads = []
        self.tokens = set()

    def answer(self, path):
        for end, (status, headers) in self.refusals.items():
            if path.endswith(end):
                return status, headers, b""

        paths = [file for file in self.folder.rglob("*") if file.is_file()]
        files = {file.relative_to(self.folder).as_posix(): file.read_bytes() for file in paths}
        hashes = {name: hashlib.sha256(content).hexdigest()[:40] for name, content in files.items()}

        if "/lab/net/" not in f"{path}/":
            return 401, {"X-Error-Code": "RepoNotFound"}, b""
        if "/revision/" in path and not path.endswith(("/main", COMMIT)):
            return 404, {"X-Error-Code": "RevisionNotFound"}, b""
        if path.endswith((f"/tree/{COMMIT}", "/tree/main")):
            tree = [{"type": "file", "path": name, "size": len(files[name]), "oid": hashes[name]} for name in files]
            return 200, {}, json.dumps(tree).encode()
        if path.startswith("/api/") and "/tree/" not in path:
            return 200, {}, json.dumps({"id": "lab/net", "sha": COMMIT}).encode()

        name = path.removeprefix("/lab/net/resolve/").partition("/")[2]
        if name not in files:
            return 404, {"X-Error-Code": "EntryNotFound", "X-Repo-Commit": COMMIT}, b""

        self.downloads.append(name)
        return 200, {"X-Repo-Commit": COMMIT, "ETag": f'"{hashes[name]}"'}, files[name]


class _Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        self.server.tokens.add(self.headers["Authorization"])
        status, headers, body = self.server.answer(unquote(urlsplit(self.path).path))

        self.send_response(status)
        for name, value in {**headers, "Content-Length": str(len(body))}.items():
            self.send_header(name, value)
        self.end_headers()
        if self.command == "GET":
            self.wfile.write(body)

    def do_HEAD(self):
        self.do_GET()

    def log_message(self, *_):
        pass
