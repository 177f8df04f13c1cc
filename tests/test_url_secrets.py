"""The secrets of a URL reach neither errors nor logs, whoever quotes it."""

import logging

import pytest

from hansa.deployment.process.logs import Log, write_logs
from hansa.errors import ConfigError, PlanError, RunError, hide_url_secrets


@pytest.mark.parametrize(
    "text",
    [
        "https://ops:hunter2@host.example:8443/path",
        "'http://:hunter2@host.example'",
        "http://ops:a/b@hunter2@host.example",
        "https://hunter2@host.example/repository",
        "postgresql+psycopg://ops:hunter2@host.example/db",
        "postgresql://host.example/db?sslmode=require&password=hunter2",
        "https://host.example/blob?sv=1&sig=hunter2",
        "Pool(host='host.example'): Max retries exceeded with url: /v3/hunter2 (Caused by ...)",
    ],
)
def test_errors_and_logs_mask_the_secret_and_keep_the_host(text, capsys):
    with write_logs("json"):
        Log("hub").warning("failed", reason=text, error=ValueError(text))
        logging.getLogger("library").error("cannot reach %s", text)
    plan_error, run_error = PlanError([text]), RunError(text)
    for shown in (capsys.readouterr().err, repr(ConfigError(text)), *plan_error.mistakes, run_error.what):
        assert "hunter2" not in shown and "host.example" in shown


@pytest.mark.parametrize(
    "text",
    [
        "use http[s]://[user:password@]host or http://user:password@proxy:3128",
        "postgresql://ann@db:5432/clinic?table=visits",
        "https://host.example:8443/@ann, or ask ann@example.org",
        "did you mean https://host.example?",
    ],
)
def test_text_without_secrets_is_unchanged(text):
    assert hide_url_secrets(text) == text
