"""Ten banks train boosted trees behind secure aggregation, and compare them with training alone."""

import argparse
from dataclasses import replace
from pathlib import Path

from banks import load_table, write_banks

import hansa as hs

HERE = Path(__file__).parent

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("data_folder", nargs="?", type=Path, help="your copy of the data, in place of a download")
parser.add_argument("--cards", action="store_true", help="use the card transactions (151 MB) instead of the stand-in")
parser.add_argument("--banks", type=int, default=10, help="the number of banks")
parser.add_argument("--seed", type=int, default=1, help="the seed of the thinning, the split and the training")
arguments = parser.parse_args()

table, title = load_table(arguments.data_folder, cards=arguments.cards)
print(f"Data: {title}")
write_banks(table, HERE / "data", banks=arguments.banks, seed=arguments.seed)

run = hs.simulate(HERE / "plan.toml", seed=arguments.seed, folder=HERE / "runs" / "fraud", replace=True)
gains = run.gains
print(gains)

# The picture is also seen without this output, so it names its data.
replace(gains, labels={"federated": f"Federated ({title})"}).plot(HERE / "result.svg")
