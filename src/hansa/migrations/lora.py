"""The LoRA module as release 0.2.0 built it, for its model files and checkpoints.

That release loaded the base in float32, trained in full exactly the layers that the checkpoint lacked, and hashed the
loaded tensors instead of their files. Its tensors' names and its fingerprint therefore differ from today's.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import final

from hansa.core.params import Layout
from hansa.learners.torch.model.adapted import Adapted
from hansa.learners.torch.model.fingerprint import has_tensor_digest
from hansa.learners.torch.model.hf_checkpoint import Checkpoint
from hansa.learners.torch.model.loading import ModelSpec
from hansa.learners.torch.model.lora import LoRA, import_peft


@final
@dataclass(frozen=True)
class LegacyLoRA:
    """A module factory for parameters that 0.2.0 trained with ``lora``."""

    lora: LoRA

    def __call__(self) -> Adapted:
        lora = self.lora
        source = Checkpoint(self.lora.base)
        model, missing = source.load(*lora.read_config())
        pretrained_ids = {id(parameter) for name, parameter in model.named_parameters() if name not in missing}
        digest = source.digest(model, missing)

        # The layers that the checkpoint lacks are trained in full.
        adapters = import_peft().LoraConfig(
            r=lora.rank,
            lora_alpha=lora.alpha,
            target_modules=list(lora.target_modules) or None,
            modules_to_save=sorted({name.rpartition(".")[0] for name in missing}) or None,
        )
        adapted = lora.add_adapters(model, adapters)
        if adapters.modules_to_save:  # peft's classes for sequence classification load a classifier only as a whole
            heads = {"classifier" if name.startswith("classifier.") else name for name in adapters.modules_to_save}
            adapters.modules_to_save = sorted(heads)

        names = frozenset(name for name, parameter in adapted.named_parameters() if id(parameter) in pretrained_ids)
        return lora.wrap(adapted, digest, names)


def select_factory(model: ModelSpec, layout: Layout) -> ModelSpec:
    """Return ``model`` as the release that wrote ``layout`` built it."""
    if isinstance(model, LoRA) and has_tensor_digest(layout.frozen):
        return LegacyLoRA(model)
    return model
