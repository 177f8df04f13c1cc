"""The R blocks of "Calling Hansa from R" run as written, with a hub and new nodes, and give the fit of R's own glm."""

import re
import sys

import pytest

from docs.tools.replay.reader import open_page
from docs.tools.replay.steps import read_steps
from tests.analytics.r_oracle import run_r
from tests.docs.multi_centre_study import META_ANALYSIS, PAGE, SITES
from tests.docs.pages import DOCS

pytestmark = [
    pytest.mark.slow,
    pytest.mark.essential,
    pytest.mark.skipif(sys.platform == "win32", reason="the commands need a POSIX shell"),
]

APPROVE = """
for (site in c("north", "south", "west")) {
  while (length(jsonlite::fromJSON(hansa("pending", "--home", site))) == 0) Sys.sleep(0.2)
  stopifnot(system2("hansa", c("approve", run, "--home", site), env = "LD_LIBRARY_PATH=") == 0)
}
"""
COMPARE = """
pooled <- do.call(rbind, lapply(Sys.glob("hospitals/*.csv"), read.csv))
pooled <- transform(subset(pooled, age >= 45 & age <= 85), age10 = (age - 65) / 10)
fit <- glm(readmitted ~ sex + treated + age10, binomial, pooled, control = list(epsilon = 1e-14))

reason <- tryCatch(read_table(folder, "sites"), error = conditionMessage)
failure <- tryCatch(hansa("simulate", "study.toml", "--set", "cohort.oldest='age > 120'"), hansa_error = identity)
cause <- jsonlite::fromJSON(tail(failure$output, 1))$cause

stopifnot(
  all.equal(adjusted$coefficient, unname(coef(fit)), tolerance = 1e-6),
  all.equal(unname(covariance), unname(vcov(fit)), tolerance = 1e-5),
  all.equal(adjusted, read_table("rehearsal", "adjusted")),
  failure$status == 1,
  grepl("per_site_output", reason),
  grepl("min_rows|per_site_output", cause)
)
"""


def test_blocks_run_on_new_nodes_twice(tmp_path):
    run_r("1")  # skips without R

    with open_page(PAGE, tmp_path) as reader:

        def run_command(command):
            (session,) = read_steps(f"```console\n$ {command}\n```")
            reader.machines.run_session(session)

        def run_blocks(*blocks):
            (reader.folder / "blocks.R").write_text("\n".join(blocks), encoding="utf-8")
            run_command("Rscript --save --restore blocks.R")

        reader.follow(through='title="study.toml"')
        with (reader.folder / "study.toml").open("a", encoding="utf-8") as plan:
            plan.write(META_ANALYSIS)

        r_page = (DOCS / "reference" / "r.md").read_text(encoding="utf-8")
        functions, submit, wait = re.findall(r"```r\n(.*?)```", r_page, re.DOTALL)
        run_blocks(functions)

        run_command("hansa hub --home hub --federation study --operator admin --listen 127.0.0.1:7400")
        run_command(f"hansa invite {' '.join(SITES)} submitter/ada --home hub")
        run_command("hansa join ada.invitation")
        for site in SITES:
            run_command(
                f"hansa node --home {site} --join {site}.invitation --data rows=hospitals/{site}.csv --allow ada"
            )

        for _ in range(2):
            run_blocks(submit, APPROVE, wait)
        run_blocks(COMPARE)
