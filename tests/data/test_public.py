"""Public data sets come from a server on the loopback interface into the cache, or from the user's folder."""

from __future__ import annotations

import hashlib
import io
import lzma
import re
import tarfile
import threading
import zipfile
from dataclasses import replace
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest

from hansa.data.public import DATA_SETS, Download, PublicDataSet, locate
from hansa.errors import DataError

TABLE = b"a,b\n1,2\n"
SAMPLE = PublicDataSet("Sample", "https://example.org/sample", "CC0", "nobody", layouts=(("site_*.csv",),))


def make_zip(files: dict[str, bytes]) -> bytes:
    buffer = io.BytesIO()
    with zipfile.ZipFile(buffer, "w") as archive:
        for name, contents in files.items():
            archive.writestr(zipfile.ZipInfo(name), contents)
    return buffer.getvalue()


def make_tar(files: dict[str, bytes], links: dict[str, str] | None = None) -> bytes:
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w:gz") as archive:
        for name, target in (links or {}).items():
            header = tarfile.TarInfo(name)
            header.type = tarfile.SYMTYPE
            header.linkname = target
            archive.addfile(header)
        for name, contents in files.items():
            header = tarfile.TarInfo(name)
            header.size = len(contents)
            archive.addfile(header, io.BytesIO(contents))
    return buffer.getvalue()


FORMS = {
    "site_1.csv": TABLE,
    "site_1.csv.xz": lzma.compress(TABLE),
    "all.zip": make_zip({"top/site_1.csv": TABLE, "top/other.txt": b""}),
    "all.tar.gz": make_tar({"top/site_1.csv": TABLE}),
    "nested.zip": make_zip({"inner.zip": make_zip({"top/site_1.csv": TABLE}), "__MACOSX/._inner.zip": b"junk"}),
}


class Source(HTTPServer):
    """A server of ``files`` that lists the paths of its ``requests``."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.files: dict[str, bytes] = {}
        self.requests: list[str] = []

    def offer(self, name: str, contents: bytes) -> None:
        """Serve ``contents``, and make it the download of the data set ``sample``."""
        self.files[f"/{name}"] = contents
        url = f"http://127.0.0.1:{self.server_port}/{name}"
        download = Download(url, hashlib.sha256(contents).hexdigest(), len(contents))
        DATA_SETS["sample"] = replace(SAMPLE, downloads=(download,))


class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        self.server.requests.append(self.path)
        if self.path not in self.server.files:
            self.send_error(404)
            return

        self.send_response(200)
        self.end_headers()
        self.wfile.write(self.server.files[self.path])

    def log_message(self, *_):
        pass


@pytest.fixture(autouse=True)
def cache(tmp_path, monkeypatch):
    monkeypatch.setitem(DATA_SETS, "sample", SAMPLE)
    monkeypatch.setenv("HANSA_CACHE", str(tmp_path / "cache"))
    monkeypatch.setenv("no_proxy", "127.0.0.1")
    return tmp_path / "cache"


@pytest.fixture
def source():
    with Source() as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.002,))
        thread.start()
        yield server
        server.shutdown()
        thread.join()


@pytest.fixture
def folder(tmp_path):
    (tmp_path / "mine").mkdir()
    return tmp_path / "mine"


@pytest.mark.parametrize("name", FORMS)
def test_a_download_is_unpacked_and_happens_once(source, name):
    source.offer(name, FORMS[name])

    first = locate("sample")
    second = locate("sample")

    assert first == second
    assert [path.name for path in first.glob("[!.]*")] == ["site_1.csv"]
    assert (first / "site_1.csv").read_bytes() == TABLE
    assert source.requests == [f"/{name}"]


@pytest.mark.parametrize(
    ("sent", "fault"),
    [(b"a,b\n1,3\n", "checksum"), (TABLE[:3], "only 3"), (TABLE * 2, "more than"), (None, "Not Found")],
)
def test_a_failed_download_leaves_nothing_and_says_what_to_do(source, cache, sent, fault):
    source.offer("site_1.csv", TABLE)
    source.files = {} if sent is None else {"/site_1.csv": sent}

    with pytest.raises(DataError, match=rf"{fault}.*example\.org/sample.*--data FOLDER"):
        locate("sample")

    assert list(cache.iterdir()) == []


def test_an_md5_checksum_without_a_size_is_checked(source):
    source.offer("site_1.csv", b"other")
    url = DATA_SETS["sample"].downloads[0].url
    checksum = hashlib.md5(TABLE, usedforsecurity=False).hexdigest()
    DATA_SETS["sample"] = replace(SAMPLE, downloads=(Download(url, checksum, None),))
    with pytest.raises(DataError, match=checksum):
        locate("sample")

    source.files["/site_1.csv"] = TABLE
    assert (locate("sample") / "site_1.csv").read_bytes() == TABLE


def test_a_changed_cache_entry_is_downloaded_again(source):
    source.offer("site_1.csv", TABLE)
    (locate("sample") / "site_1.csv").write_bytes(b"a,b\n")

    assert (locate("sample") / "site_1.csv").read_bytes() == TABLE


@pytest.mark.parametrize("name", FORMS)
@pytest.mark.parametrize("names_the_file", [False, True])
def test_a_copy_is_read_without_a_download_and_stays_as_it_is(source, folder, name, names_the_file):
    source.offer("site_1.csv", b"other")
    (folder / name).write_bytes(FORMS[name])

    located = locate("sample", folder / name if names_the_file else folder)

    assert (located / "site_1.csv").read_bytes() == TABLE
    assert [path.name for path in folder.iterdir()] == [name]
    assert source.requests == []


def test_a_copy_may_lie_in_a_subfolder(folder):
    (folder / "top").mkdir()
    (folder / "top" / "site_1.csv").write_bytes(TABLE)

    assert locate("sample", str(folder)) == folder / "top"


def test_a_replaced_archive_is_unpacked_again(folder):
    for contents in (TABLE, TABLE * 2):
        (folder / "all.zip").write_bytes(make_zip({"site_1.csv": contents}))
        assert (locate("sample", folder) / "site_1.csv").read_bytes() == contents


def test_an_archive_writes_only_regular_files_into_its_entry(folder, tmp_path):
    files = {"../../../site_1.csv": TABLE, f"{tmp_path}/site_2.csv": TABLE, "../parts/3.txt": TABLE, "../4.txt": TABLE}
    (folder / "all.tar.gz").write_bytes(make_tar(files, links={"site_5.csv": str(folder), "parts": str(folder)}))
    DATA_SETS["sample"] = replace(SAMPLE, optional=("*/*.txt",))

    entry = locate("sample", folder)

    written = {path for path in tmp_path.rglob("[!.]*") if path.is_file() or path.is_symlink()}
    assert written == {folder / "all.tar.gz", entry / "site_1.csv", entry / "site_2.csv", entry / "parts" / "3.txt"}


@pytest.mark.parametrize("name", [name for name in FORMS if name != "site_1.csv"])
def test_a_damaged_archive_is_named(folder, name):
    (folder / name).write_bytes(FORMS[name][:30])

    with pytest.raises(DataError, match=re.escape(name)):
        locate("sample", folder)


def test_errors_name_what_is_missing(folder):
    with pytest.raises(DataError, match=r"site_\*\.csv"):
        locate("sample", folder)
    with pytest.raises(DataError, match="absent"):
        locate("sample", folder / "absent")
    with pytest.raises(DataError, match="--data FOLDER"):
        locate("sample")
    with pytest.raises(DataError, match="telco-churn"):
        locate("telco-chrun")


@pytest.mark.parametrize("name", ["heart-disease-4-hospitals", "telco-churn", "tiny-shakespeare-roles"])
def test_the_checksums_are_those_of_the_real_files(real_data, name):
    located = real_data(name)

    for download in DATA_SETS[name].downloads:
        contents = (located / download.name).read_bytes()
        assert (hashlib.sha256(contents).hexdigest(), len(contents)) == (download.checksum, download.size)
