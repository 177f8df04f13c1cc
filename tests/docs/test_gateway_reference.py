"""The gateway's generated reference describes every setting, published route and metric of the alerts."""

import json
import re
from dataclasses import fields

import pytest

pytest.importorskip("prometheus_client", reason="needs the extra 'site'")

from docs.tools import gateway_reference
from hansa.deployment.machine.gateway_settings import GatewaySettings
from tests.docs.pages import ROOT

pytestmark = pytest.mark.slow


def test_page_is_complete():
    page = gateway_reference.pages()["reference/gateway.md"]
    rows = {name: cells.split(" | ") for name, cells in re.findall(r"(?m)^\| `(.+?)` \| (.*) \|$", page)}

    for setting in fields(GatewaySettings):
        _, description = rows[setting.name]
        assert description, setting.name

    published = json.loads((ROOT / "sdk" / "openapi.json").read_text(encoding="utf-8"))["paths"]
    assert {f"{method.upper()} {path}" for path in published for method in published[path]} <= rows.keys()

    alerts = (ROOT / "packaging" / "prometheus" / "rules.yml").read_text(encoding="utf-8")
    metrics = set(re.findall(r"hansa_gateway_\w+", alerts))
    assert metrics and metrics <= rows.keys()
