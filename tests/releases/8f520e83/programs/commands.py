"""A script around the local commands of 0.3.0: their names and flags, and the keys of their JSON."""

from pathlib import Path

from support.commands import RecordedKeys, run
from support.tables import write_table

ask = RecordedKeys("commands.json").ask

DATA = """
[data]
source = "csv:local/rows.csv?target=ill"
parties = 6
partition = "iid"
"""
SHARED = """
protocol = { name = "fedavg", rounds = 2, cohort = 4, attribution = { method = "gtg_shapley" } }
learner = { name = "mlp", hidden = [160, 160] }
"""
NOISED = """
protocol = { name = "fedavg", rounds = 1, cohort = 6 }
learner = { name = "softmax", classes = 2 }
aggregation = [
  { name = "clip", bound = 1.0 },
  { name = "mean", weights = "uniform" },
  { name = "gaussian", noise_multiplier = 2.0 },
]
"""
HIDDEN = """
protocol = { name = "fedsgd", rounds = 1, cohort = 6 }
learner = { name = "softmax" }
aggregation = [{ name = "clip", bound = 1.0 }, { name = "secure_sum", corrupt = 0.1 }]
"""
REGRESSION = """
protocol = { name = "analysis", query = { name = "regression", columns = ["c"], family = "logistic" } }
"""
STATISTICS = """
protocol = { name = "analysis", query = { name = "statistics", columns = ["a", "b"] } }
"""

Path("local").mkdir()
write_table("local/rows.csv", 120)
plans = {"shared": SHARED, "noised": NOISED, "hidden": HIDDEN, "regression": REGRESSION, "statistics": STATISTICS}
for name, text in plans.items():
    Path(f"local/{name}.toml").write_text(text + DATA, encoding="utf-8")

# Plans and runs.
ask("explain", "explain", "local/noised.toml")
ask("explain secure", "explain", "local/hidden.toml")
ask("list ditto", "list", "ditto")
ask("simulate", "simulate", "local/shared.toml", "--on", "", "--out", "local/run")
ask("simulate noised", "simulate", "local/noised.toml", "--set", "protocol.sampling=turns", "--out", "local/noised")
ask("statistics", "analyze", "local/statistics.toml")
ask("regression", "analyze", "local/regression.toml")
ask("payouts", "report", "local/run", "--budget", 1000, "--floor", 10, "--cap", 600)
ask("unlearn", "forget", "local/run", "--party", "client-3", "--out", "local/unlearned")
assert Path("local/unlearned/model.safetensors").exists()

# Watermarks and trigger sets.
ask("mark", "model", "mark", "local/run", "--key", "local/mark.key", "--out", "local/marked.safetensors")
ask("check", "model", "check", "local/marked.safetensors", "--key", "local/mark.key")
run("model", "check", "local/run/model.safetensors", "--key", "local/mark.key", codes=(1,))
ask("ask", "model", "ask", "local/own.key", "--out", "local/own.npz", "--shape", 3, "--classes", 2)
ask("questions", "model", "questions", "local/own.key", "--out", "local/questions.npy")
Path("local/wide.toml").write_text(
    SHARED.replace(', attribution = { method = "gtg_shapley" }', "")
    + 'data = { source = "sklearn:digits", parties = 4, partition = "iid" }\n',
    encoding="utf-8",
)
run("simulate", "local/wide.toml", "--out", "local/wide")
ask("teach", "model", "teach", "local/wide", "--key", "local/taught.key", "--out", "local/taught.safetensors", "--shape", 64)

# Privacy audits. They exit with 1 if they find a leak, which is not the subject here.
header, _, *others = Path("local/rows.csv").read_text(encoding="utf-8").splitlines(keepends=True)
Path("local/neighbour.csv").write_text(header + "".join(others), encoding="utf-8")
ask("audit mechanism", "audit", "mechanism", "local/noised.toml", codes=(0, 1))
Path("local/many.toml").write_text(NOISED + DATA.replace("parties = 6", "parties = 30"), encoding="utf-8")
ask("audit run", "audit", "run", "local/many.toml", codes=(0, 1))
alone = NOISED.replace("cohort = 6", "cohort = 1") + DATA.replace("parties = 6", "parties = 1")
Path("local/alone.toml").write_text(alone, encoding="utf-8")
ask("audit neighbours", "audit", "neighbours", "local/alone.toml", "local/neighbour.csv", "--runs", 20, codes=(0, 1))
ask("audit leak", "audit", "leak", "local/hidden.toml", codes=(0, 1))
