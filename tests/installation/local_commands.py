"""A plan, and the local commands that must work on every platform."""

from hansa.cli.local.init import TEMPLATE

PLAN = TEMPLATE.format(name="plan.toml").replace("rounds = 40", "rounds = 2").replace('"digits"', '"цифры"')
LOCAL_COMMANDS = """
from pathlib import Path
hansa("explain", "plan.toml")
hansa("simulate", "plan.toml", "--out", "one")
hansa("simulate", "plan.toml", "--out", "two", "--workers", "2")
assert Path("one/model.safetensors").read_bytes() == Path("two/model.safetensors").read_bytes()
hansa("simulate", "plan.toml", "--resume", "one", "--set", "protocol.rounds=3")
hansa("simulate", "plan.toml", "--out", "two", "--replace", "--workers", "0")
hansa("compare", "one", "two")
hansa("report", "one")
hansa("export", "one", "card.md")
hansa("partition", "plan.toml", "parties")
"""
