"""Loopback servers with the parts of the MLflow and W&B APIs that the trackers use, and with outages on demand."""

from __future__ import annotations

import gzip
import json
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any
from urllib.parse import parse_qsl, urlsplit


class Server(ThreadingHTTPServer):
    """A JSON server.

    Attributes:
        fault: maps a request's last path segment and fields to None, an error status, "drop" (no response), "lose" (the
            request takes effect but gets no response) or "hang" (no response until ``closing`` is set).
    """

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.address = f"127.0.0.1:{self.server_port}"
        self.fault: Callable[[str, Any], int | str | None] = lambda call, fields: None
        self.closing = threading.Event()
        self.changed = threading.Condition()

    def answer(self, call: str, fields: Any) -> Any:
        raise NotImplementedError

    def wait_for(self, condition: Callable[[], object]) -> None:
        with self.changed:
            assert self.changed.wait_for(condition, 120)


class _Handler(BaseHTTPRequestHandler):
    server: Server

    def do_POST(self) -> None:
        url = urlsplit(self.path)
        body = self.rfile.read(int(self.headers.get("content-length") or 0))
        if self.headers.get("content-encoding") == "gzip":
            body = gzip.decompress(body)
        fields = json.loads(body) if body.startswith(b"{") else dict(parse_qsl(url.query))
        call = url.path.rpartition("/")[2]

        with self.server.changed:
            fault = self.server.fault(call, fields)
            reply = self.server.answer(call, fields) if fault in (None, "lose") else None
            self.server.changed.notify_all()

        if fault == "hang":
            self.server.closing.wait()
        if isinstance(fault, str):
            return

        # Like a careless proxy, an error quotes the request's credentials.
        content = (f"no: {self.path} {self.headers['authorization']}" if fault else json.dumps(reply)).encode()
        self.send_response(fault or 200)
        self.send_header("content-length", str(len(content)))
        self.end_headers()
        self.wfile.write(content)

    do_GET = do_POST  # noqa: N815

    def log_message(self, *_: Any) -> None:
        pass


class MLflowServer(Server):
    """Like MLflow's file store, it appends every metric that it is sent."""

    def __init__(self, artifacts: Path) -> None:
        super().__init__()
        self.runs: list[dict[str, Any]] = []
        self._artifacts = artifacts

    def list_steps(self, key: str, run: int = 0) -> list[int]:
        metrics = self.runs[run]["metrics"] if self.runs else []
        return [int(metric.get("step", 0)) for metric in metrics if metric["key"] == key]

    def answer(self, call: str, fields: Any) -> Any:
        if call == "get-by-name":
            return {"experiment": {"experiment_id": "1", "name": "study", "lifecycle_stage": "active"}}
        if call == "search":
            identity = fields["filter"].split("'")[1]
            return {"runs": [self._describe(run) for run in self.runs if run["tags"]["hansa.run"] == identity]}
        if call == "create":
            tags = {tag["key"]: tag["value"] for tag in fields["tags"]}
            self.runs.append(
                {"id": f"{len(self.runs):032}", "tags": tags, "params": [], "metrics": [], "status": "RUNNING"}
            )
            return {"run": self._describe(self.runs[-1])}

        run = self.runs[int(fields["run_id"])]
        if call == "get-history":
            return {"metrics": [metric for metric in run["metrics"] if metric["key"] == fields["metric_key"]]}
        if call == "log-batch":
            run["metrics"] += fields.get("metrics", [])
            run["params"] += fields.get("params", [])
        elif call == "set-tag":
            run["tags"][fields["key"]] = fields["value"]
        elif call == "update":
            run["status"] = fields["status"]
        return {"run": self._describe(run), "run_info": self._describe(run)["info"]}

    def _describe(self, run: dict[str, Any]) -> dict[str, Any]:
        info = {
            "run_id": run["id"],
            "experiment_id": "1",
            "status": run["status"],
            "lifecycle_stage": "active",
            "artifact_uri": (self._artifacts / run["id"]).as_uri(),
        }
        return {"info": info, "data": {"params": run["params"]}}


class WandBServer(Server):
    """It holds one run, whose history is a file that the client writes at offsets."""

    def __init__(self) -> None:
        super().__init__()
        self.names: set[str] = set()
        self.history: list[str] = []
        self.exit_code: int | None = None

    def list_steps(self) -> list[int]:
        return [json.loads(line)["_step"] for line in self.history]

    def answer(self, call: str, fields: Any) -> Any:
        if call == "file_stream":
            chunk = fields.get("files", {}).get("wandb-history.jsonl")
            if chunk:
                self.history[chunk["offset"] :] = chunk["content"]
            self.exit_code = fields.get("exitcode", self.exit_code)
            return {}

        operation = fields.get("operationName")
        if operation == "UpsertBucket":
            name = fields["variables"]["name"]
            self.names.add(name)
            project = {"id": "1", "name": "study", "entity": {"id": "1", "name": "team"}}
            return {"data": {"upsertBucket": {"bucket": {"id": "1", "name": name, "project": project}}}}
        if operation == "RunResumeStatus" and fields["variables"]["name"] in self.names:
            bucket = {
                "id": "1",
                "name": fields["variables"]["name"],
                "config": "{}",
                "wandbConfig": '{"t": 1}',
                "summaryMetrics": "{}",
                "historyTail": json.dumps(self.history[-1:]),
                "eventsTail": "[]",
                "historyLineCount": len(self.history),
                "eventsLineCount": 0,
                "logLineCount": 0,
            }
            return {"data": {"model": {"id": "1", "name": "study", "bucket": bucket}}}
        return {"data": {"createRunFiles": {"runID": "1", "uploadHeaders": [], "files": []}}}


@contextmanager
def serving(server: Server) -> Iterator[Any]:
    with server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        try:
            yield server
        finally:
            server.closing.set()
            server.shutdown()
