"""The attributes by which Hansa's own classes declared their support in releases up to 0.3.0.

Hansa no longer reads them, but programs and wrappers of these classes may. A class variable keeps its released value, and a
property is derived from the class's record.
"""

from __future__ import annotations

from functools import partial
from types import ModuleType
from typing import Any, Final

_DERIVED: Final = object()
"""Marks an attribute that was a property. Its value comes from :func:`hansa._compat.declarations.derive_attribute`."""

# The values of ``supported_options`` that the training algorithms share, and those that the vertical protocols share.
_TRAINING: Final = ("weight", "missing", "event", "split_by", "inputs.model", "inputs.layers")
_ALIGNMENT: Final = ("missing", "inputs.alignment", "inputs.ids", "inputs.columns")

ATTRIBUTES: Final[dict[str, dict[str, dict[str, Any]]]] = {
    "hansa.analytics.analysis": {"Analysis": {"supported_options": ("weight", "missing", "event", "split_by", "test")}},
    "hansa.decentralized.rounds": {"Gossip": {"supported_options": _TRAINING}},
    "hansa.distillation.fedgkt": {
        "FedGKT": {
            "supported_options": ("split_by", "inputs.model", "inputs.layers"),
            "reads_rows": "sends features and logits of individual examples",
        }
    },
    "hansa.distillation.server": {
        "Distilling": {
            "supported_options": (*_TRAINING, "test", "public"),
            "reads_rows": "computes logits of individual examples",
        }
    },
    "hansa.horizontal.cross_site": {
        "CrossSiteEvaluation": {"supported_options": ("weight", "missing", "event", "split_by", "inputs.model")}
    },
    "hansa.horizontal.cyclic": {"Cyclic": {"supported_options": (*_TRAINING, "test")}},
    "hansa.horizontal.engine.evaluation": {"Evaluation": {"reads_rows": _DERIVED}},
    "hansa.horizontal.engine.server": {"Synchronous": {"supported_options": _DERIVED}},
    "hansa.horizontal.fedbuff": {"FedBuff": {"supported_options": (*_TRAINING, "test")}},
    "hansa.horizontal.gbdt.server": {"FederatedGBDT": {"supported_options": (*_TRAINING, "test")}},
    "hansa.horizontal.hierarchical.protocol": {"Hierarchical": {"supported_options": (*_TRAINING, "test")}},
    "hansa.horizontal.optimization.fedex": {"FedEx": {"reads_rows": "holds out validation examples"}},
    "hansa.horizontal.optimization.fedlc": {"FedLC": {"reads_rows": "counts each party's labels"}},
    "hansa.horizontal.optimization.fedsam": {"FedSAM": {"reads_rows": "draws its own minibatches"}},
    "hansa.horizontal.optimization.moon": {"MOON": {"reads_rows": "draws its own minibatches"}},
    "hansa.horizontal.personalization.perfedavg": {"PerFedAvg": {"reads_rows": "draws its own minibatches"}},
    "hansa.horizontal.personalization.pfedme": {"PFedMe": {"reads_rows": "draws its own minibatches"}},
    "hansa.learners.boosting.boosted_trees": {"BoostedTrees": {"supported_options": _DERIVED}},
    "hansa.learners.boosting.external_trees": {"LibraryTrees": {"supported_options": _DERIVED}},
    "hansa.learners.flower.learner": {
        "Flower": {
            "supported_options": ("missing", "event"),
            "reads_local_data": True,
            "supported_work": frozenset(),
            "chooses_evaluation_data": True,
            "can_return_model": True,
        }
    },
    "hansa.learners.jax.learner": {"Jax": {"supported_options": _DERIVED, "trains_parts": _DERIVED}},
    "hansa.learners.keras.learner": {
        "Keras": {
            "supported_options": ("missing", "event"),
            "reads_local_data": True,
            "trains_parts": True,
            "can_return_model": True,
        }
    },
    "hansa.learners.numpy.learner": {"NetworkLearner": {"trains_parts": _DERIVED}},
    "hansa.learners.pretrained": {"Pretrained": {"supported_options": ("missing",), "trains_parts": _DERIVED}},
    "hansa.learners.script.bundled": {
        "Bundled": {
            "supported_options": ("missing", "event"),
            "supported_work": frozenset(["epochs", "full_batch", "learning_rate", "proximal", "steps"]),
            "lazy_alternative": "a script in the code bundle",
        }
    },
    "hansa.learners.script.learner": {
        "Script": {
            "supported_options": ("missing", "event"),
            "reads_local_data": True,
            "supported_work": frozenset(["proximal"]),
            "chooses_evaluation_data": True,
            "can_return_model": True,
        }
    },
    "hansa.learners.sklearn.learner": {"Sklearn": {"supported_work": _DERIVED}},
    "hansa.learners.torch.custom_loop": {
        "TorchLoop": {
            "supported_options": ("missing", "event"),
            "reads_local_data": True,
            "supported_work": frozenset(
                ["epochs", "learning_rate", "linear", "proximal", "reports_gradient", "steps", "traces_sgd"]
            ),
            "trains_parts": _DERIVED,
            "can_return_model": True,
        }
    },
    "hansa.learners.torch.hugging_face": {
        "HuggingFace": {
            "supported_options": ("missing", "event"),
            "reads_local_data": True,
            "supported_work": frozenset(
                ["epochs", "learning_rate", "linear", "proximal", "reports_gradient", "steps", "traces_sgd"]
            ),
            "trains_parts": _DERIVED,
            "chooses_evaluation_data": True,
            "can_return_model": True,
        }
    },
    "hansa.learners.torch.learner": {
        "Torch": {
            "supported_options": _DERIVED,
            "reads_rows": _DERIVED,
            "reads_local_data": True,
            "trains_parts": _DERIVED,
            "prefers_arrays": True,
        }
    },
    "hansa.learners.torch.lightning": {
        "Lightning": {
            "supported_options": ("missing", "event"),
            "reads_local_data": True,
            "supported_work": frozenset(
                [
                    "epochs",
                    "full_batch",
                    "learning_rate",
                    "linear",
                    "proximal",
                    "reports_gradient",
                    "steps",
                    "traces_sgd",
                ]
            ),
            "trains_parts": _DERIVED,
            "chooses_evaluation_data": _DERIVED,
            "can_return_model": True,
        }
    },
    "hansa.testing.interception": {"Intercepted": {"supported_options": _DERIVED}},
    "hansa.testing.small_data": {"LeastSquares": {"trains_parts": _DERIVED}},
    "hansa.vertical.feature_selection.correlation": {
        "JointCorrelation": {"supported_options": (*_ALIGNMENT, "weight", "split_by")}
    },
    "hansa.vertical.feature_selection.information_value": {
        "InformationValue": {"supported_options": (*_ALIGNMENT, "weight", "split_by")}
    },
    "hansa.vertical.feature_selection.protocol": {
        "FeatureSelection": {"supported_options": (*_ALIGNMENT, "weight", "split_by")}
    },
    "hansa.vertical.inference.batch": {
        "JointPrediction": {"supported_options": (*_ALIGNMENT, "weight", "event", "split_by", "inputs.model")}
    },
    "hansa.vertical.inference.online": {
        "OnlinePrediction": {"supported_options": (*_ALIGNMENT, "weight", "event", "split_by", "inputs.model")}
    },
    "hansa.vertical.inference.service": {
        "PredictionService": {"supported_options": (*_ALIGNMENT, "weight", "event", "split_by", "inputs.model")}
    },
    "hansa.vertical.linear.he_regression": {"VerticalRegression": {"supported_options": _DERIVED}},
    "hansa.vertical.linear.mpc_regression": {"MPCRegression": {"supported_options": _DERIVED}},
    "hansa.vertical.psi.protocol": {
        "PSI": {"supported_options": ("weight", "missing", "event", "split_by", "inputs.ids")}
    },
    "hansa.vertical.psi.unbalanced": {
        "UnbalancedPSI": {"supported_options": ("weight", "missing", "event", "split_by")}
    },
    "hansa.vertical.secureboost.protocol": {"SecureBoost": {"supported_options": _DERIVED}},
    "hansa.vertical.split_learning.protocol": {"SplitLearning": {"supported_options": _DERIVED}},
    "hansa.vertical.transfer_learning.protocol": {"TransferLearning": {"supported_options": _DERIVED}},
}
"""By module and class, the value of each attribute."""


def attach_attributes(module: ModuleType) -> None:
    """Give the classes of a module in :data:`ATTRIBUTES` their former attributes."""
    for class_name, attributes in ATTRIBUTES[module.__name__].items():
        for name, value in attributes.items():
            definition = property(partial(_derive, name)) if value is _DERIVED else value
            setattr(getattr(module, class_name), name, definition)


def attach_former_checks(module: ModuleType) -> None:
    """Give ``hansa.core.learner`` the functions and the interface that the records replaced."""
    from hansa._compat import former_checks

    former_names = {
        "check_local_data": former_checks.check_local_data,
        "require_plain": former_checks.require_plain,
        "SupportsPartialTraining": former_checks.SupportsPartialTraining,
        "TrainsParts": former_checks.SupportsPartialTraining,
    }
    vars(module).update(former_names)
    module.__all__.extend(former_names)  # a star import provides them too


def _derive(name: str, component: Any) -> Any:
    from hansa._compat.declarations import derive_attribute  # here, so that `import hansa` does not load NumPy

    return derive_attribute(name, component)
