"""The generated command-line reference covers every command, and every parameter has a description."""

from __future__ import annotations

import re

import pytest

from docs.tools.cli_reference import render_page
from hansa.cli.app import PANELS
from hansa.cli.audit.command import audit
from hansa.cli.federation.budget import budget
from hansa.cli.federation.quarantine import quarantine
from hansa.cli.federation.standing_approvals import approvals
from hansa.cli.fleet.command import fleet
from hansa.cli.local.flower import group as flower
from hansa.cli.local.import_project import group as importers
from hansa.cli.model.command import model
from hansa.cli.privacy_audit.command import privacy_audit
from hansa.cli.watermark.command import watermark


@pytest.fixture(scope="module")
def sections():
    _, *parts = re.split(r"^#{3,4} hansa (.+)\n", render_page(), flags=re.MULTILINE)
    return dict(zip(parts[::2], parts[1::2], strict=True))


def test_every_command_and_subcommand_has_a_section(sections):
    commands = {name for panel in PANELS.values() for name in panel}
    groups = (approvals, audit, budget, fleet, flower, importers, model, privacy_audit, quarantine, watermark)
    subcommands = {f"{group.info.name} {info.name}" for group in groups for info in group.registered_commands}
    assert set(sections) == commands | subcommands and len(subcommands) >= 26


def test_usage_line_has_arguments_and_required_options(sections):
    assert "hansa model encrypt [OPTIONS] MODEL --key FILE --to ADDRESS --out FILE\n" in sections["model encrypt"]
    assert "hansa predict [OPTIONS] RUN [TABLE]\n" in sections["predict"]


def test_every_parameter_is_described(sections):
    rows = [line for text in sections.values() for line in text.splitlines() if line.startswith("| <code>")]
    assert len(rows) > 100
    assert [row for row in rows if len(cells := row.split("|")) != 5 or not cells[2].strip()] == []


def test_peripheral_commands_are_marked_experimental(sections):
    watermarks = {f"watermark {info.name}" for info in watermark.registered_commands}
    expected = {"watermark", *watermarks, "model encrypt", "model decrypt", "audit anchor", "audit verify-proof"}
    assert {name for name, text in sections.items() if "(experimental)" in text} == expected
