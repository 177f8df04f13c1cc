"""libsodium loads without a file in the temporary folder."""

import ctypes.util
import os
import subprocess
import sys

import pytest

pytestmark = pytest.mark.slow

GENERATOR = "e2f2ae0a6abc4e71a884a961c500515f58e30b6aa582dd8db6a65945e08d2d76"  # RFC 9496, appendix A.1
PROGRAM = """
import os
from hansa.crypto.primitives import libsodium
{}
from hansa.crypto.primitives import ristretto255
print(ristretto255.multiply_base([(1).to_bytes(32, "little")]).tobytes().hex(), ristretto255.HAS_X25519)
print(open("/proc/self/maps").read())
"""


def list_mappings(folder, preparation=""):
    command = [sys.executable, "-c", PROGRAM.format(preparation)]
    output = subprocess.check_output(command, env={**os.environ, "TMPDIR": str(folder)}, text=True)

    assert output.startswith(f"{GENERATOR} True")
    assert not list(folder.iterdir())
    return output


def test_embedded_library_is_not_mapped_from_the_temporary_folder(tmp_path):
    mappings = list_mappings(tmp_path)

    assert "memfd:libsodium" in mappings
    assert str(tmp_path) not in mappings


def test_system_library_is_the_second_choice(tmp_path):
    if ctypes.util.find_library("sodium") is None:
        pytest.skip("needs the system's libsodium")

    assert str(tmp_path) not in list_mappings(tmp_path, "libsodium._load_embedded_library = lambda: None")


def test_rbcls_own_loader_leaves_no_file(tmp_path):
    assert str(tmp_path) in list_mappings(tmp_path, "import rbcl")
