"""The page, the sites and the meta-analysis of the tutorial "Run a multi-centre study"."""

from pathlib import Path

PAGE = Path(__file__).parents[2] / "docs" / "analyse" / "study.md"
SITES = ("north", "south", "west")
META_ANALYSIS = """
[protocol.query.analyses.sites]
name = "meta_analysis"
model = { name = "regression", family = "logistic", formula = "readmitted ~ treated + age10" }
"""
