"""The starter plan for the sites' own tables, with a task and features that follow from their columns."""

from hansa.starter.draft import starter_plan as starter_plan

__all__ = ["starter_plan"]
