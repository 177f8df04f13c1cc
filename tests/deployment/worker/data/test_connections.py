"""A machine's secrets stay out of its workers' environment, and a connection string reaches only its own binding."""

import asyncio
import os
import sqlite3
from contextlib import closing
from pathlib import Path

import pytest

from hansa.deployment.machine.reloading import list_secrets
from hansa.deployment.machine.settings import NodeSettings, parse
from hansa.deployment.worker.data.binding import Binding
from hansa.deployment.worker.data.connections import CONNECTIONS, add_connections
from hansa.deployment.worker.process import Workers, select_environment

SETTINGS = """
data.records = { source = "sql:env:RECORDS?table=visits", public = "sql:env:TF_PUBLIC?table=visits" }
notifications = { url = "https://127.0.0.1/hook", secret_variable = "HOOK" }
"""


@pytest.mark.parametrize(
    ("patterns", "inherited"), [((), set()), (("*",), {"OTHER"}), (("R*", "O*"), {"OTHER"}), (("HOOK",), {"HOOK"})]
)
def test_no_wildcard_passes_a_secret_of_the_settings(patterns, inherited):
    secrets = list_secrets(parse(NodeSettings, SETTINGS, Path("node.toml")))
    environment = dict.fromkeys(["RECORDS", "TF_PUBLIC", "HOOK", "OTHER"], "value")
    assert set(select_environment(environment, patterns, secrets=secrets)) == inherited


def test_binding_gets_only_its_own_connection_strings(monkeypatch):
    monkeypatch.setenv("RECORDS", "first")
    monkeypatch.setenv("VISITS", "second")
    assert add_connections(Binding("sql:env:VISITS?table=t").plain())[CONNECTIONS] == {"VISITS": "second"}
    assert CONNECTIONS not in add_connections(Binding("site:/scans").plain())


@pytest.mark.slow
def test_worker_reads_its_database_without_the_variable(tmp_path, monkeypatch):
    with closing(sqlite3.connect(tmp_path / "clinic.db")) as database:
        database.executescript("CREATE TABLE visits (age, ill); INSERT INTO visits VALUES (40, 0), (50, 1), (60, 1);")
    monkeypatch.setenv("RECORDS", str(tmp_path / "clinic.db"))

    async def scenario():
        workers = Workers(inherit=["*"], secrets=["RECORDS"])
        try:
            binding = Binding("sql:env:RECORDS?table=visits&target=ill", test=0.0).plain()
            assert (await workers.measure(binding)).train_rows == 3
            assert (await workers.measure_in_isolation(binding)).train_rows == 3

            (spare,) = workers._used
            if os.path.exists("/proc/self/environ"):  # noqa: ASYNC240
                assert b"RECORDS=" not in Path(f"/proc/{spare.process.pid}/environ").read_bytes()  # noqa: ASYNC240
        finally:
            await workers.close()

    asyncio.run(scenario())


def test_workers_inherit_the_choice_of_numerical_kernels():
    settings = {"OPENBLAS_CORETYPE", "MKL_CBWR", "NPY_DISABLE_CPU_FEATURES", "ATEN_CPU_CAPABILITY"}
    assert set(select_environment(dict.fromkeys(settings, "value"))) == settings


def test_workers_inherit_the_settings_of_database_drivers_without_passwords():
    settings = {"PGSSLMODE", "PGSSLKEY", "TNS_ADMIN", "NLS_LANG", "KRB5CCNAME", "ODBCINI"}
    passwords = {"PGPASSWORD", "PGSSLPASSWORD", "PGP_PASSPHRASE", "MYSQL_PWD", "ORACLE_PWD"}
    assert set(select_environment(dict.fromkeys(settings | passwords, "value"))) == settings


@pytest.mark.slow
def test_workers_inherit_every_variable_of_libpq_except_the_password():
    options = pytest.importorskip("psycopg").pq.Conninfo.get_defaults()
    variables = {option.envvar.decode(): "value" for option in options if option.envvar}
    assert variables.keys() - select_environment(variables).keys() == {"PGPASSWORD"}
