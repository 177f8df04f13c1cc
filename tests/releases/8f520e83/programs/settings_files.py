"""A node.toml and a hub.toml in the spellings of 0.3.0 load, and their values can be read under the same names."""

from pathlib import Path

from hansa.deployment import Finding, Rule, load_hub, load_node

DIGEST = "ab" * 32
NODE = f"""
health = "127.0.0.1:7401"
traces = "http://127.0.0.1:4318"
log = "json"

[data.patients]
source = "csv:rows.csv"
options = {{ target = "ill", missing = "refuse", task = "classes" }}

[policy]
submitters = ["ada"]
data = ["patients"]
protocols = ["fedavg", "boosting"]
learners = ["softmax"]
require = [{{ stage = "clip", most = {{ bound = 10.0 }} }}, {{ stage = "secure_sum", least = {{ corrupt = 0.2 }} }}]
forbid = ["correlated_gaussian"]
code = ["hospital.models:Net", "sha256:{DIGEST}"]
digests = ["{DIGEST}"]
servers = ["hub", "north"]
published_only = true

[[policy.rules]]
submitters = ["ben"]
data = ["patients"]
require = ["clip"]
forbid = ["top_k"]
code = ["hospital.models:Other"]
digests = ["{DIGEST}"]
servers = ["north"]
published_only = false

[limits]
reading = "2min"
run = "2h"
cpu = "3h"
keep = "1d"
runs_at_once = 3
environment = ["HF_HOME"]
"""
HUB = """
health = "127.0.0.1:7401"
traces = "http://127.0.0.1:4318"
log = "json"
others = ["127.0.0.1:7500"]

[store]
url = "postgresql://hansa@127.0.0.1/hansa"
objects = "s3://bucket/folder"

[certificates]
authority = "1000d"
person = "10d"

[policy]
code = ["hospital.models:Net"]

[limits]
run = "2h"
cpu = "3h"
keep = "1d"
runs_at_once = 3
environment = ["HF_HOME"]
runs_each = 7
join = "11s"
approval = "12s"
offline = "13s"
message = "1GB"
"""

Path("settings").mkdir()
Path("settings/node.toml").write_text(NODE, encoding="utf-8")
Path("settings/hub.toml").write_text(HUB, encoding="utf-8")
node = load_node("settings/node.toml")
hub = load_hub("settings/hub.toml")

for settings in (node, hub):
    assert (settings.health.port, settings.log) == (7401, "json")
    assert settings.traces.startswith("http://127.0.0.1:4318")
    limits = settings.limits
    assert (limits.run, limits.cpu, limits.keep, limits.runs_at_once) == (7200, 10800, 86400, 3)
    assert list(limits.environment) == ["HF_HOME"]

policy = node.policy
assert len(policy.require) == 2 and list(policy.require[0].most.values()) == [10.0]
assert len(policy.forbid) == 1 and policy.published_only
assert set(policy.code) == {"hospital.models:Net", f"sha256:{DIGEST}"}
assert (list(policy.digests), list(policy.servers)) == ([DIGEST], ["hub", "north"])
assert node.limits.reading == 120

(rule,) = policy.rules
assert isinstance(rule, Rule) and rule.published_only is False and len(rule.require) == 1
assert (list(rule.forbid), list(rule.servers), list(rule.digests)) == (["top_k"], ["north"], [DIGEST])
assert list(rule.code) == ["hospital.models:Other"]

assert [str(address) for address in hub.others] == ["127.0.0.1:7500"]
assert hub.store.objects == "s3://bucket/folder"
assert (hub.certificates.authority, hub.certificates.person) == (1000 * 86400, 10 * 86400)
assert list(hub.policy.code) == ["hospital.models:Net"]
assert (hub.limits.runs_each, hub.limits.message) == (7, 10**9)
assert (hub.limits.join, hub.limits.approval, hub.limits.offline) == (11, 12, 13)

assert Finding(verdict="ok", about="clock", text="in step").about == "clock"
