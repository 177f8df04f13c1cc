"""The default survival model on R's tables, against a Cox regression on the pooled rows."""

import numpy as np
import pandas as pd
import pytest

from hansa.horizontal.gbdt.summation import Summation
from tests.analytics.r_oracle import run_r
from tests.survival.patients import load_r_table, predict, train, write_sites

R_COMPARISON = """
library(survival)
by_split <- sapply(split(rows, rows$split), function(table) {
  columns <- setdiff(names(table), c("time", "event", "split", "is_new", "risk"))
  for (column in columns) {
    if (is.numeric(table[[column]])) table[is.na(table[[column]]), column] <- mean(table[[column]], na.rm = TRUE)
  }
  new <- table[table$is_new == 1, ]
  cox <- coxph(reformulate(columns, "Surv(time, event)"), table[table$is_new == 0, ])
  c(
    coef(concordance(Surv(time, event) ~ predict(cox, new), new, reverse = TRUE)),
    coef(concordance(Surv(time, event) ~ risk, new, reverse = TRUE)),
    coef(coxph(Surv(time, event) ~ log(-log(1 - risk)), new))
  )
})
unname(rowMeans(by_split))
"""


@pytest.mark.slow
@pytest.mark.parametrize("name", ["rotterdam", "colon", "gbsg", "flchain", "nafld1"])
def test_the_default_ranks_as_well_as_cox_and_is_calibrated(tmp_path, monkeypatch, record_property, name):
    sums = []
    aggregate = Summation.aggregate

    async def count_sum(*arguments):
        sums[-1] += 1
        return await aggregate(*arguments)

    monkeypatch.setattr(Summation, "aggregate", count_sum)
    table = load_r_table(name)

    splits = []
    for split in range(5):
        is_new = np.random.default_rng(0).permutation(len(table)) % 5 == split
        write_sites(tmp_path, table[~is_new], seed=split)
        sums.append(2)  # those of the evaluation
        risks = predict(train(tmp_path), table)
        splits.append(table.assign(split=split, is_new=1 * is_new, risk=risks))

    cox_index, c_index, slope = run_r(R_COMPARISON, rows=pd.concat(splits))
    record_property("figures", {"c_index": c_index, "cox": cox_index, "slope": slope, "sums": max(sums)})
    assert c_index >= cox_index - 0.01
    assert 0.8 <= slope <= 1.25
    assert max(sums) <= 80
