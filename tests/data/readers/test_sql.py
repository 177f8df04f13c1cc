"""A query gives the rows that the database's own clients get, and no error, plan or log shows a password."""

import datetime as dt
import itertools
import sqlite3
import sys
import traceback
import types
from contextlib import closing
from pathlib import Path
from urllib.parse import quote, quote_plus

import numpy as np
import pytest

import hansa as hs
from bench.deployment.postgresql import Unavailable, cluster
from hansa.config.connection_strings import redact
from hansa.config.source_strings import Source
from hansa.data.entry_points import calling_user_code
from hansa.data.read_context import WITHOUT_DP, ReadContext
from hansa.data.readers import inference_rows
from hansa.data.readers.formats import sql, sql_alchemy, sql_postgresql
from hansa.data.readers.table_options import TableOptions
from hansa.deployment.worker.data import binding, loading
from hansa.errors import DataError
from tests.data.readers.mariadb import run_mariadb

pd = pytest.importorskip("pandas")
pytest.importorskip("sqlalchemy")

_DATABASE_NUMBERS = itertools.count()


@pytest.fixture(autouse=True)
def in_temporary_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def small_batches(monkeypatch):
    for module in (sql, sql_alchemy, sql_postgresql):
        monkeypatch.setattr(module, "ROWS_PER_BATCH", 2)


@pytest.fixture(scope="module")
def postgresql():
    try:
        with cluster() as server:
            yield server
    except Unavailable as error:
        pytest.skip(str(error))


@pytest.fixture(scope="module")
def mariadb():
    with run_mariadb() as socket:
        yield socket


def create_postgresql(server, *statements, encoding="UTF8"):
    """Create a database, run statements in it, and return its URL."""
    import psycopg

    name = f"clinic{next(_DATABASE_NUMBERS)}"
    with psycopg.connect(server.url("postgres"), autocommit=True) as connection:
        connection.execute(f"create database {name} encoding '{encoding}' template template0")
    with psycopg.connect(server.url(name), autocommit=True) as connection:
        for statement in statements:
            connection.execute(statement if isinstance(statement, bytes) else statement.encode())
    return server.url(name)


def create_mariadb(socket, *statements):
    """Create a database, run statements in it, and return its URL."""
    import pymysql

    name = f"clinic{next(_DATABASE_NUMBERS)}"
    with pymysql.connect(unix_socket=socket, user="root", autocommit=True) as connection:
        for statement in (f"create database {name} character set utf8mb4", f"use {name}", *statements):
            connection.cursor().execute(statement)
    return f"mysql://root@/{name}?unix_socket={socket}"


@pytest.fixture(params=["postgresql", "mariadb"])
def create(request):
    creators = {"postgresql": create_postgresql, "mariadb": create_mariadb}
    server = request.getfixturevalue(request.param)
    return lambda *statements: creators[request.param](server, *statements)


VISITS = (
    "create table visits (id int, cost decimal(9, 3), ward varchar(9), seen date, woke time, smokes boolean, ill int)",
    """insert into visits values
    (5, 2, 'Süd', '2024-02-29', '06:30', true, 1), (1, null, 'Nord', null, '07:00', false, 0),
    (4, 1.125, 'Süd', '1969-12-31', '23:15', true, 0), (2, 7, null, '2024-01-01', null, false, 1),
    (3, null, 'Nord', '2024-01-02', '00:00', true, 1)""",
)
FRAME = pd.DataFrame(
    {
        "id": [1, 2, 3, 4, 5],
        "cost": [None, 7, None, 1.125, 2],
        "ward": ["Nord", None, "Nord", "Süd", "Süd"],
        "seen": pd.to_datetime([None, "2024-01-01", "2024-01-02", "1969-12-31", "2024-02-29"]),
        "woke": [7, None, 0, 23.25, 6.5],
        "smokes": [0, 0, 1, 1, 1],
        "ill": [0, 1, 1, 0, 1],
    }
)


@pytest.mark.slow
def test_linked_table_without_rows_has_its_columns(create):
    main = hs.data.load(FRAME, person="id", tables={"visits": f"{create(VISITS[0])}&table=visits&missing=keep"})
    assert main.raw.get_table().linked["visits"].read(None).names == tuple(FRAME)[1:]


@pytest.mark.slow
def test_table_equals_the_data_frame(create, small_batches, monkeypatch):
    url = create(*VISITS)
    expected = hs.data.load(FRAME, target="ill", missing="mean")
    dataset = hs.data.load(f"{url}&table=visits&target=ill&missing=mean")
    assert dataset.features == expected.features
    np.testing.assert_array_equal(dataset.x, expected.x)

    monkeypatch.setenv("CLINIC", url)
    query = "-- the cohort\nselect id, ill from visits where ward like 'No%' and ':a' = ':a' order by id desc;\n"
    assert hs.data.load("sql:env:CLINIC", query=query, target="ill").x[:, 0].tolist() == [3, 1]

    _, x, _ = inference_rows.read(Path("sql:env:CLINIC?table=visits"), dataset.recipe)
    np.testing.assert_allclose(x, expected.x[[4, 0, 3, 1, 2]], rtol=1e-6)

    with pytest.raises(DataError, match="has no rows"):
        hs.data.load("sql:env:CLINIC", query="select * from visits where id > 9", target="ill")
    with pytest.raises(DataError, match=r"query failed.*nowhere"):
        hs.data.load("sql:env:CLINIC", table="nowhere", target="ill")


@pytest.mark.slow
def test_query_cannot_write(create):
    url = create(*VISITS, "create sequence counter")
    advance = "nextval('counter')" if url.startswith("postgres") else "nextval(counter)"
    for statement in ("delete from visits", "drop table visits", "select 1; delete from visits", f"select {advance}"):
        with pytest.raises(DataError, match=r"(?i)read.only|only a SELECT|multiple commands|SQL syntax"):
            hs.data.load(url, query=statement, target="ill")
    assert len(hs.data.load(url, table="visits", target="ill", missing="mean")) == 5


@pytest.mark.slow
@pytest.mark.parametrize("styles", ["German,DMY -c intervalstyle=iso_8601", "SQL,DMY -c intervalstyle=sql_standard"])
def test_postgresql_session_keeps_its_time_zone_and_date_order(postgresql, styles):
    url = create_postgresql(
        postgresql,
        "create table visits (admitted timestamptz, stay interval, ill int)",
        "insert into visits values ('2024-03-02 23:00-05', '1 day 2 hours', 0), ('2024-03-02 09:00-05', '30 minutes', 1),"
        " ('2024-03-01 22:00-05', '1 hour', 1)",
    )
    options = quote(f"-c timezone=America/New_York -c datestyle={styles}")
    query = "select extract(hour from admitted) as hour, * from visits where admitted::date = '02/03/2024'"
    table = hs.data.load(f"{url}&options={options}", query=query, target="ill").raw.table

    first_day = (dt.date(2024, 3, 2) - dt.date(1970, 1, 1)).days
    assert table["hour"].values.tolist() == [9, 23]
    assert table["stay"].values.tolist() == [0.5, 26]
    np.testing.assert_allclose(table["admitted"].values - first_day, [14 / 24, 28 / 24])


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["date", "timestamp", "timestamptz"])
def test_postgresql_infinity_matters_only_in_a_column_that_is_read(postgresql, kind, monkeypatch):
    url = create_postgresql(
        postgresql,
        f"create table visits (id int, until {kind}, ill int)",
        "insert into visits values (1, '1970-01-03 00:00Z', 0), (2, 'infinity', 1), (3, '1970-01-05 00:00Z', 1),"
        " (4, '1970-01-07 00:00Z', 0), (5, '1970-01-07 00:00Z', 1)",
    )
    monkeypatch.setenv("CLINIC", url)
    source = "sql:env:CLINIC?table=visits&target=ill"
    with pytest.raises(DataError, match=r"'until' holds the date infinity.*na_values=infinity"):
        hs.data.load(source)
    assert hs.data.load(source, na_values="infinity", missing="drop").x[:, 1].tolist() == [2, 4, 6, 6]
    with calling_user_code(ReadContext.for_unit("example")):
        assert len(hs.data.load(source)) == 4

    assert hs.data.load(source, columns={"number": "id", "ill": "ill"}).features == ("number",)

    dataset = hs.data.load(source, drop="until")
    table, x, _ = inference_rows.read(Path("sql:env:CLINIC?table=visits"), dataset.recipe)
    assert x.tolist() == dataset.x.tolist() and table.columns["until"][1] == "infinity"


@pytest.mark.slow
def test_postgresql_database_without_an_encoding(postgresql):
    url = create_postgresql(
        postgresql,
        "create type grade as enum ('löw', 'high')",
        'create table visits ("größe" text, grade grade, legacy varchar(9), ill int)',
        "insert into visits values ('groß', 'löw', '".encode() + b"S\xfcd', 0), ('klein', 'high', 'Nord', 1)",
        encoding="SQL_ASCII",
    )
    dataset = hs.data.load(url, query="select * from visits where größe <> 'süß'", target="ill", drop="legacy")
    assert dataset.features == ("größe=groß", "größe=klein", "grade=high", "grade=löw")

    query = "select legacy, ill from visits"
    with pytest.raises(DataError, match="client_encoding=WIN1252"):
        hs.data.load(url, query=query, target="ill")
    legacy = hs.data.load(f"{url}&client_encoding=WIN1252", query=query, target="ill")
    assert legacy.features == ("legacy=Nord", "legacy=Süd")


@pytest.mark.slow
def test_postgresql_arrays_json_and_keyword_strings(postgresql):
    query = "select array[n, 0.5] as vector, jsonb_build_object('sodium', 140 + n) as lab, n as ill from generate_series(0, 1) n"
    dataset = hs.data.load(f"sql:host={postgresql.folder} user=hansa dbname=postgres", query=query, target="ill")
    assert dataset.features == ("vector.0", "vector.1", "lab.sodium")
    assert dataset.x.tolist() == [[0, 0.5, 140], [1, 0.5, 141]]


@pytest.mark.slow
def test_mariadb_types(mariadb, small_batches):
    url = create_mariadb(
        mariadb,
        "set sql_mode = ''",
        "create table `order` (id decimal(22), seen datetime, stay time, flags bit(10), code varbinary(4), born date)",
        "insert into `order` values (100000000000000000001, '0000-00-00', '50:30:00', 513, 'a', '1950-00-00'),"
        " (100000000000000000002, '1970-01-02 12:00', '-01:15:00', 1, 'a', '1960-01-01'),"
        " (100000000000000000003, '1970-01-03', null, 0, 'b', null)",
    )
    dataset = hs.data.load(url, table="order", ids="id", missing="keep", drop="born")
    assert dataset.ids.tolist() == [str(10**20 + row) for row in (1, 2, 3)]
    assert dataset.features == ("seen", "stay", "flags", "code=a", "code=b")
    np.testing.assert_array_equal(dataset.x[:, :3], [[np.nan, 50.5, 513], [1.5, -1.25, 1], [2, np.nan, 0]])

    with pytest.raises(DataError, match="'born' holds an invalid date") as raised:
        hs.data.load(url, table="order", ids="id", missing="keep")
    assert "1950" not in str(raised.value)


@pytest.mark.slow
def test_mariadb_keeps_the_time_zone_and_uses_a_server_side_cursor(mariadb, monkeypatch):
    import pymysql

    url = create_mariadb(
        mariadb, "create table t (seen timestamp, ill int)", "insert into t values (from_unixtime(86400), 1)"
    )
    unbuffered_queries = []
    query_server = pymysql.connections.Connection.query

    def record(connection, statement, unbuffered=False):
        if unbuffered:
            unbuffered_queries.append(statement)
        return query_server(connection, statement, unbuffered)

    monkeypatch.setattr(pymysql.connections.Connection, "query", record)
    query = "select hour(seen) as hour, ill from t"
    zone = quote_plus("set time_zone = '+05:00'")
    assert hs.data.load(f"{url}&init_command={zone}", query=query, ids="ill").x.tolist() == [[5]]
    assert unbuffered_queries == [query]


@pytest.mark.slow
def test_mariadb_password_logs_in_and_stays_out_of_errors(mariadb):
    password = "hün@ter2/€"
    url = create_mariadb(
        mariadb,
        *VISITS,
        f"create user ann@localhost identified by '{password}'",
        "grant select on visits to ann@localhost",
    )
    source = url.replace("root@", f"ann:{quote(password, safe='')}@") + "&table=visits&target=ill&missing=mean"
    assert len(hs.data.load(source)) == 5

    wrong_password = source.replace("ter2", "ter2x")
    with pytest.raises(DataError, match="Access denied") as raised:
        hs.data.load(wrong_password)
    assert "ter2" not in "".join(traceback.format_exception(raised.value))


def sort_key(value):
    """The order of rows without ORDER BY, on which the splits of stored runs depend."""
    if value is None:
        return 0, 0
    return (1, value) if isinstance(value, int | float) else (2, str(value))


@pytest.mark.parametrize("seed", range(4))
def test_rows_are_sorted_by_value_whatever_the_batches(seed, small_batches):
    generator = np.random.default_rng(seed)
    choices = [[None, "b", "B", "é", "10"], [None, 2, 10, -1], [None, 1, 0.5, 2**60], [None, 3, "a", 1.5], [None]]
    choices = [choices[index] for index in generator.permutation(len(choices))]
    rows = [(*(values[generator.integers(len(values))] for values in choices), row) for row in range(200)]
    with closing(sqlite3.connect("t.db")) as connection, connection:
        connection.execute("create table t (a, b, c, d, e, row)")
        connection.executemany("insert into t values (?, ?, ?, ?, ?, ?)", rows[::-1])

    table = sql.read_sqlite(Path("t.db"), TableOptions("", drop=("a",)), WITHOUT_DP)
    expected = sorted(rows, key=lambda row: list(map(sort_key, row)))
    assert list(table.columns["row"]) == [str(row[-1]) for row in expected]


def test_sqlalchemy_url_of_a_sqlite_file_is_a_path(tmp_path):
    with closing(sqlite3.connect("t.db")) as connection:
        FRAME[["id", "ill"]].to_sql("visits", connection, index=False)
    bound = binding.resolve_paths(binding.Binding("sqlite+pysqlite:///t.db?target=ill"), tmp_path)
    assert not binding.missing_files(bound) and len(hs.data.load(bound.source)) == 5


@pytest.mark.parametrize(
    ("dialect", "module", "package"),
    [
        ("mssql", "pyodbc", "pyodbc"),
        ("mssql+pymssql", "pymssql", "pymssql"),
        ("oracle", "oracledb", "oracledb"),
        ("mysql+mysqldb", "MySQLdb", "mysqlclient"),
    ],
)
def test_missing_driver_names_its_package(dialect, module, package, monkeypatch):
    monkeypatch.setitem(sys.modules, module, None)
    with pytest.raises(DataError, match=f"pip install {package}$"):
        hs.data.load(f"{dialect}://ann@/clinic?table=visits")


def test_unknown_dialect_and_misspelled_option_are_named():
    with pytest.raises(DataError, match="no dialect 'nosuch'"):
        hs.data.load("sql:nosuch://ann@/clinic?table=visits")
    with pytest.raises(DataError, match="no option 'dorp'"):
        hs.data.load("mssql://ann@/clinic?table=visits&dorp=name")


@pytest.fixture
def odbc_strings(monkeypatch):
    """Replace pyodbc by a driver that connects nowhere and quotes its connection string; return the strings."""
    strings = []

    def connect(connection_string, **_):
        strings.append(connection_string)
        raise RuntimeError(f"cannot open {connection_string.replace('=', ' ')}")

    driver = types.SimpleNamespace(
        connect=connect,
        paramstyle="qmark",
        version="5.2.0",
        Error=RuntimeError,
        Cursor=types.SimpleNamespace(nextset=0),
    )
    driver.ProgrammingError = LookupError
    monkeypatch.setitem(sys.modules, "pyodbc", driver)
    monkeypatch.setitem(sys.modules, "oracledb", None)
    return strings


def test_url_parameters_reach_the_driver_through_a_binding(odbc_strings, tmp_path):
    Path("cohort.sql").write_text("select 1")
    source = "mssql://ann@db/clinic?driver=ODBC+Driver+18+for+SQL+Server&query_file=cohort.sql&Encrypt=yes&target=ill"
    with pytest.raises(DataError, match="cannot open"):
        hs.data.load(binding.resolve_paths(binding.Binding(source), tmp_path).source)
    entries = set(odbc_strings[0].split(";")) - {"PWD="}
    assert entries == {
        "DRIVER={ODBC Driver 18 for SQL Server}",
        "Server=db",
        "Database=clinic",
        "UID=ann",
        "Encrypt=yes",
    }


@pytest.mark.parametrize(
    "connection",
    [
        "mssql://ann:hunter2@db/clinic?driver=d",
        "mssql://ann:hun@ter2@db/clinic?driver=d",
        "mssql://ann:hun@x/ter2@db/clinic?driver=d",
        "mssql://ann:hun@x:ter2@db/clinic?driver=d",
        "mssql://ann:hun?ter2@db/clinic?driver=d",
        "mssql://ann:hun@ter2?x@db/clinic?driver=d",
        "mssql://ann:hun@x?ter2@db/clinic?driver=d",
        "mssql://ann:hun?a=b@ter2@db/clinic?driver=d",
        "mssql://ann:123?ter2@db/clinic?driver=d",
        "mssql://ann:123/x?ter2@db/clinic?driver=d",
        "mssql://ann:hun%3Bter2@db/clinic?driver=d",
        "mssql://ann:123/ter2@db/clinic?driver=d",
        "mssql://ann@server:hunter2@db/clinic?driver=d",
        "mssql://db/clinic?driver=d&PWD=hunter2",
        "mssql://db/clinic?driver=d&access_token=hunter2",
        "mssql+pyodbc:///?odbc_connect=" + quote_plus("DRIVER={d};UID=ann;PWD=hunter2"),
        "mssql+pyodbc:///?odbc_connect=" + quote_plus("DRIVER={d};Password={hun; ter2};UID=ann"),
        "mssql+pyodbc:///?odbc_connect=DRIVER={ODBC Driver};PWD=hun ter2;UID=ann",
        "Driver={d};Server=db;PWD={hun;ter2};UID=ann",
        "PWD=hun ter2;Driver={d}",
        "oracle://ann/hunter2@db",
        "jdbc:sqlserver://db;user=ann;password=hun ter2",
    ],
)
def test_password_stays_out_of_errors_and_plans(connection, odbc_strings, monkeypatch):
    separator = "&" if "?" in connection.rpartition("@")[2] else "?"
    source = f"sql:{connection}{separator}table=visits&target=ill"
    assert Source.parse(source).has_password

    monkeypatch.setenv("CLINIC", connection)
    for bound in (binding.Binding(source), binding.Binding("sql:env:CLINIC?table=visits&target=ill")):
        with pytest.raises(DataError) as raised:
            loading.load(bound, many=True)
        assert "ter2" not in "".join([*traceback.format_exception(raised.value), repr(bound), redact(source)])


@pytest.mark.parametrize(
    "source",
    [
        "sql:postgresql://ann@a:5432,b:5432/clinic?query=select * from t where mail = 'x@y'",
        "mssql://ann@db:1433/clinic?driver=d&query=select * from t where token = '@'",
        "postgresql://db:5432?user=ann@server&table=visits",
        "mssql+pyodbc:///?odbc_connect=DSN%3Dclinic%3BTrusted_Connection%3Dyes&table=visits",
    ],
)
def test_source_without_a_password_may_stand_in_a_plan(source):
    assert not Source.parse(source).has_password
