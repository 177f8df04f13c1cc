"""Budgets for handing a model to a party's script and taking its answer."""

import os
import sys

import numpy as np
import pytest

from hansa.client import exchange
from hansa.client.tensor_file import TensorFile
from hansa.core.untrusted_folder import UntrustedFolder
from tests.costs.meter import check_budget, measure

pytestmark = pytest.mark.slow


@pytest.mark.skipif(sys.platform == "win32", reason="scripts need POSIX")
def test_model_is_copied_only_by_each_reader(tmp_path):
    model = {"weight": np.ones((2000, 1000), np.float32)}  # large, because each open file has a buffer of 128 KiB
    folder = UntrustedFolder(tmp_path)

    def exchange_model():
        folder.publish("1.task", *exchange.encode_message({}, model))
        with exchange.open_message(tmp_path / "1.task") as task:
            exchange.write_message(tmp_path / "1.answer", {}, {"weight": task.get_tensor("weight")})
        with folder.open("1.answer", 10**7) as stream:
            TensorFile(stream).get_tensor("weight")

    try:
        check_budget(measure(exchange_model).copied / model["weight"].nbytes, 2.4)
    finally:
        os.close(folder.descriptor)
