"""Small companies train a churn model behind secure aggregation, and compare it with training alone."""

import argparse
from pathlib import Path

from companies import write_companies

import hansa as hs

HERE = Path(__file__).parent

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("data_folder", nargs="?", type=Path, help="your copy of the data, in place of a download")
parser.add_argument("--companies", type=int, default=30, help="the number of companies")
parser.add_argument("--seed", type=int, default=1, help="the seed of the split and the training")
arguments = parser.parse_args()

write_companies(arguments.data_folder, HERE / "data", companies=arguments.companies, seed=arguments.seed)

run = hs.simulate(HERE / "plan.toml", seed=arguments.seed, folder=HERE / "runs" / "churn", replace=True)
gains = run.gains
print(gains)
gains.plot(HERE / "result.svg")
