"""What an algorithm asks of one local training, and the script's receipt for it, in forms that the exchanged files can hold."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from dataclasses import asdict, dataclass, field, fields
from typing import Any, Final

# The names of the arrays that tasks and answers hold beside the model's tensors.
_MEAN_GRADIENT_PREFIX: Final = "hansa.mean_gradient/"
_CORRECTION_PREFIX: Final = "hansa.gradient_correction/"
_LOGIT_OFFSETS: Final = "hansa.logit_offsets"


class UnsupportedTraining(RuntimeError):
    """The user's training code cannot do what the round needs. The message gives the cause and the remedy."""


@dataclass(frozen=True)
class PrivateSpec:
    """One round of DP-SGD, as the accountant has counted it.

    Args:
        noise_multiplier, max_grad_norm, sample_rate, steps: as in :class:`hansa.learners.OpacusConfig`.
        examples: the party's public number of examples; 0 if that is the length of the user's dataset.
        key: the secret from which the batches and the noise derive, in hexadecimal.
        is_shared: whether the sites share the noise, so that each step's sum goes to the node without any.
    """

    noise_multiplier: float
    max_grad_norm: float
    sample_rate: float
    steps: int
    examples: int
    key: str = field(repr=False)
    is_shared: bool = False


@dataclass(frozen=True)
class RoundSpec:
    """The requests of :class:`hansa.core.learner.LocalWork`, with tensors by name. A field at its default asks for nothing.

    Args:
        epochs, steps: the length of the round, in place of the trainer's own.
        proximal_mu: the coefficient of the proximal term.
        gradient_correction: the arrays that are added to the gradients in each step.
        lr_scale: a factor on the learning rate.
        trainable: the names of the only tensors to train.
        traces_sgd: whether to verify that the optimizer is SGD, and to report its step sizes.
        reports_gradient: whether to report the mean gradient of the steps.
        logit_offsets: added to the output layer's result during training, shape (outputs,).
        dp_sgd: the private steps of which the training must consist.
    """

    epochs: int | None = None
    steps: int | None = None
    proximal_mu: float = 0.0
    gradient_correction: Mapping[str, Any] | None = None
    lr_scale: float = 1.0
    trainable: Collection[str] | None = None
    traces_sgd: bool = False
    reports_gradient: bool = False
    logit_offsets: Any = None
    dp_sgd: PrivateSpec | None = None

    def list_requests(self) -> list[str]:
        """Return the names of the fields that ask for something.

        >>> RoundSpec(steps=0, lr_scale=0.5).list_requests()
        ['steps', 'lr_scale']
        """
        requests = []
        for item in fields(self):
            value = getattr(self, item.name)
            is_default = value is None if item.default is None else value == item.default
            if not is_default:
                requests.append(item.name)

        return requests

    def encode(self) -> tuple[dict[str, Any], dict[str, Any]]:
        """Return the entries for a task's header, and the arrays that its file holds beside the model.

        A script's environment may have its own copy of Hansa, which is upgraded separately, so keep this layout as it is.
        """
        requests = {name: getattr(self, name) for name in self.list_requests()}
        arrays = {}

        if self.trainable is not None:
            requests["trainable"] = sorted(self.trainable)
        if self.gradient_correction is not None:
            requests["gradient_correction"] = list(self.gradient_correction)
            arrays = {_CORRECTION_PREFIX + name: array for name, array in self.gradient_correction.items()}
        if self.logit_offsets is not None:
            requests["logit_offsets"] = True
            arrays[_LOGIT_OFFSETS] = self.logit_offsets
        if self.dp_sgd is not None:
            # The kind of noise is a request of its own.
            settings = asdict(self.dp_sgd)
            requests["dp_sgd_noise"] = {"is_shared": settings.pop("is_shared")}
            requests["dp_sgd"] = settings

        proximal_mu = requests.pop("proximal_mu", 0.0)
        return {"proximal_mu": proximal_mu, "requests": requests}, arrays

    @classmethod
    def decode(cls, header: Mapping[str, Any], read_array: Callable[[str], Any]) -> RoundSpec:
        """Invert :meth:`encode`.

        Unknown requests are left out. The answer then does not list them as applied, and the node rejects it.
        """
        known = {item.name for item in fields(cls)}
        requests = {name: value for name, value in header.get("requests", {}).items() if name in known}

        if "trainable" in requests:
            requests["trainable"] = frozenset(requests["trainable"])
        if "gradient_correction" in requests:
            names = requests["gradient_correction"]
            requests["gradient_correction"] = {name: read_array(_CORRECTION_PREFIX + name) for name in names}
        if "logit_offsets" in requests:
            requests["logit_offsets"] = read_array(_LOGIT_OFFSETS)
        if "dp_sgd" in requests:
            requests["dp_sgd"] = PrivateSpec(**requests["dp_sgd"], **header["requests"].get("dp_sgd_noise", {}))

        return cls(proximal_mu=float(header.get("proximal_mu", 0.0)), **requests)


@dataclass(frozen=True)
class Receipt:
    """What took effect in a script's training. The node compares it with its :class:`RoundSpec`.

    Args:
        applied: the names of the requests that were carried out.
        stepped: the names of the tensors whose steps were corrected. It is empty if only a proximal term was asked for.
        scalars: the number of steps, and their sizes if ``traces_sgd`` was asked for. Under DP-SGD, also the
            number of examples.
        mean_gradients: arrays by tensor name, if ``reports_gradient`` was asked for.
    """

    applied: Collection[str] = ()
    stepped: Collection[str] = ()
    scalars: Mapping[str, float] = field(default_factory=dict)
    mean_gradients: Mapping[str, Any] = field(default_factory=dict)

    def encode(self) -> tuple[dict[str, Any], dict[str, Any]]:
        """Return the entry for an answer's header, and the arrays that its file holds beside the model.

        A script's environment may have its own copy of Hansa, which is upgraded separately, so keep this layout as it is.
        """
        entry = {
            "applied": list(self.applied),
            "stepped": list(self.stepped),
            "scalars": dict(self.scalars),
            "mean_gradients": list(self.mean_gradients),
        }
        return entry, {_MEAN_GRADIENT_PREFIX + name: array for name, array in self.mean_gradients.items()}

    @classmethod
    def decode(cls, entry: Mapping[str, Any], read_array: Callable[[str], Any]) -> Receipt:
        """Invert :meth:`encode`."""
        return cls(
            applied=frozenset(entry["applied"]),
            stepped=frozenset(entry["stepped"]),
            scalars={str(name): float(value) for name, value in dict(entry["scalars"]).items()},
            mean_gradients={name: read_array(_MEAN_GRADIENT_PREFIX + name) for name in entry["mean_gradients"]},
        )
