"""The learner for scikit-learn estimators; importing this package imports scikit-learn."""

from hansa.learners.sklearn.learner import Sklearn as Sklearn

__all__ = ["Sklearn"]
