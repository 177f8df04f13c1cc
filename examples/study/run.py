"""Rehearse the heart study of four hospitals, and measure what they would gain from a shared classifier.

python run.py [DATA_FOLDER]
"""

import shutil
import sys
from pathlib import Path

import hansa as hs
from hansa.data.public import locate

HERE = Path(__file__).resolve().parent


def copy_tables(source, folder):
    """Put each hospital's file where the plans expect it."""
    folder.mkdir(exist_ok=True)
    for file in source.glob("processed.*.data"):
        (folder / file.name).write_bytes(file.read_bytes())


def print_odds_ratios(table):
    """Print each hospital's own estimate, and the pooled ones."""
    print("The odds ratio of disease per unit of ST depression, with its 95% interval:")
    for name, odds_ratio in table["odds_ratio"].items():
        low = table["odds_ratio_low"][name]
        high = table["odds_ratio_high"][name]
        print(f"  {name:<18} {table['rows'][name]:>4.0f} patients   {odds_ratio:.1f}   {low:.1f} to {high:.1f}")


def main(data_folder=None):
    copy_tables(locate("heart-disease-4-hospitals", data_folder), HERE / "data")

    folder = HERE / "runs" / "heart"
    study = hs.simulate(HERE / "heart.toml", node="node.toml", folder=folder, replace=True)
    print_odds_ratios(study.results["server"].tables["meta-analysis"].tables["oldpeak"])
    shutil.copyfile(folder / "answer" / "meta-analysis-oldpeak.svg", HERE / "result.svg")
    print(f"\nAll tables and figures of the study are in {folder.relative_to(HERE) / 'answer'}.")

    prediction = hs.simulate(HERE / "prediction.toml")
    print(f"\nA shared classifier:\n{prediction.gains}")


if __name__ == "__main__":
    main(*sys.argv[1:])
