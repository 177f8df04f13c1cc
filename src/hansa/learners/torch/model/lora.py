"""LoRA fine-tuning of pretrained transformers: parties train and send the adapters, and each loads the base locally.

An adapted matrix is ``W + alpha / rank * B A``, with ``W`` frozen, ``A`` random and ``B`` initially 0. FedAvg over the
adapters is FedIT. It is inexact, since ``mean(B) mean(A) != mean(B A)``; ``freeze_a`` (FFA-LoRA) makes it exact.

Source: Hu et al., "LoRA: Low-Rank Adaptation of Large Language Models", 2021 (arXiv 2106.09685). FedIT: Zhang et al.,
"Towards Building the Federated GPT: Federated Instruction Tuning", 2023 (2305.05644). FFA-LoRA: Sun et al., "Improving
LoRA in Privacy-preserving Federated Learning", ICLR 2024 (2403.12313). QLoRA: Dettmers et al., "QLoRA: Efficient
Finetuning of Quantized LLMs", NeurIPS 2023 (2305.14314).
"""

from __future__ import annotations

import re
import statistics
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from hashlib import sha256
from importlib.util import find_spec
from typing import Any, Final, Literal, final

import torch

from hansa.config import registry, validation
from hansa.config.settings import coerce_fields
from hansa.core.rng import Key
from hansa.core.tensor import Array
from hansa.errors import ConfigError, MissingExtra
from hansa.learners.torch.model.adapted import (
    Adapted,
    disable_cpu_repacking,
    freeze_a,
    init_adapters,
    select_heads,
    select_targets,
    unfreeze_base_layers,
)
from hansa.learners.torch.model.hf_checkpoint import Checkpoint, first_line, get_pad_token_id
from hansa.learners.torch.model.hub_kernels import disable_hub_kernels

_SAMPLED_MATRICES: Final = 25


@final
@dataclass(frozen=True, kw_only=True)
class LoRA:
    """A pretrained transformer with LoRA adapters, for use as the model of :class:`hansa.learners.Torch`.

    >>> from hansa.learners import LoRA, Torch
    >>> learner = Torch(model=LoRA(base="hf:google-bert/bert-base-uncased", classes=4), batch_size=8)

    An example is a padded row of token ids, from :meth:`tokens`. A classifier returns class logits. A causal language
    model returns next-token logits at each position; :meth:`next_tokens` builds its examples.

    *Guarantees*: without ``exchange_base_weights``, only the adapters, a classifier and heads missing from the base are trained, sent and
    stored, in float32, and a server without a test set never loads the base. The layout holds SHA-256 digests of the
    base's ``config.json`` and weight files; a party whose copy differs raises a ``ConfigError`` before it trains or
    evaluates. No code from the checkpoint runs, and weights are read only from the safetensors files of ``base``.

    Args:
        base: ``"hf:"`` plus a Hugging Face Hub model name, or a folder present at each party. A name may end in ``@`` and
            a branch, tag or commit. Unless the plan pins it in ``checkpoints``, a node's policy must list the full
            string under ``allowed_models``, because third parties can
            add commits.
        classes: the number of classes of a text classifier; 0 for a language model.
        rank: the adapters' rank.
        alpha: the LoRA scaling numerator; adapters are scaled by ``alpha / rank``.
        target_modules: name suffixes of the layers to adapt; ``("all-linear",)`` for every linear layer; empty for ``peft``'s
            defaults for the architecture, or else its query and value projections.
        freeze_a: whether to freeze ``A`` at its random values (FFA-LoRA), which halves the upload and makes averaging exact.
        exchange_base_weights: whether to exchange the adapted base matrices too, for protocols that fold adapters into them, such as
            :class:`~hansa.horizontal.lora.fedex_lora.FedExLoRA`. Other protocols would fully fine-tune them. The adapters
            alone are then incomplete, so ``save_pretrained`` raises an error: merge the model and save that.
        dtype: the base's dtype; ``"auto"`` keeps the checkpoint's, except that a CPU trains in float32, because 16-bit dtypes
            are several times slower on most.
        quantized: 8 for LLM.int8 or 4 for NF4 (QLoRA) weights in the base's linear layers, through ``bitsandbytes``.
        gradient_checkpointing: whether to recompute activations in the backward pass, which saves memory.
        dropout: the dropout probability on the adapters' inputs.
        digest: the weights' SHA-256, from :meth:`compute_digest`, for a server whose folder holds only ``config.json``.

    Raises:
        ConfigError: a setting is invalid.
    """

    base: str
    classes: int = 0
    rank: int = 8
    alpha: int = 16
    target_modules: tuple[str, ...] = ()
    freeze_a: bool = False
    exchange_base_weights: bool = False
    dtype: Literal["auto", "float32", "bfloat16", "float16"] = "auto"
    quantized: Literal[8, 4] | None = None
    gradient_checkpointing: bool = False
    dropout: float = 0.0
    digest: str = ""

    def __post_init__(self) -> None:
        coerce_fields(self)
        if not self.base.startswith(registry.PRETRAINED) or self.base == registry.PRETRAINED:
            raise ConfigError(f"LoRA.base must be 'hf:' followed by a model name or folder, not {self.base!r}")

        validation.count("LoRA.rank", self.rank)
        validation.count("LoRA.alpha", self.alpha)
        validation.count("LoRA.classes", self.classes, least=0)
        if self.classes == 1:
            raise ConfigError("LoRA.classes must be 0 for a language model, or at least 2, not 1")
        if self.freeze_a and self.exchange_base_weights:
            raise ConfigError(
                "LoRA.freeze_a and LoRA.exchange_base_weights are mutually exclusive; freeze_a alone makes averaging exact"
            )
        if self.exchange_base_weights and (self.quantized or self.dtype not in ("auto", "float32")):
            raise ConfigError(
                "LoRA.exchange_base_weights trains base matrices, which needs float32; remove LoRA.dtype and LoRA.quantized"
            )
        if not 0 <= self.dropout < 1:
            raise ConfigError(f"LoRA.dropout must be in [0, 1), not {self.dropout}")
        if self.digest and not re.fullmatch("[0-9a-f]{64}", self.digest):
            raise ConfigError(f"LoRA.digest must be 64 lowercase hex digits, not {self.digest!r}")

    def __call__(self) -> Adapted:
        """Return the base with fresh adapters; ``B`` is 0, so its outputs equal the base's.

        Raises:
            ConfigError: the base cannot be loaded or adapted, or this machine does not allow it.
            MissingExtra: ``peft``, ``transformers`` or, for ``quantized``, ``bitsandbytes`` is not installed.
        """
        return self._build(load_base=True)

    def build_without_base(self) -> Adapted:
        """Return the module of :meth:`__call__` with its base on the meta device: it has the adapters, but cannot run.

        With ``exchange_base_weights`` the base is loaded all the same, because its adapted matrices are exchanged.
        """
        return self._build(load_base=self.exchange_base_weights)

    def _build(self, load_base: bool) -> Adapted:
        """Return the adapted model. Its adapters and heads get the same values with and without ``load_base``."""
        source = Checkpoint(self.base)
        kind, config = self.read_config()
        peft = import_peft()
        rng_state = torch.get_rng_state()

        # Choose the layers to train on a model without weights.
        model = source.build_on_meta(kind, config)
        stored_shapes = source.list_tensors(download=load_base)
        heads = select_heads(model, stored_shapes, is_classifier=bool(self.classes))
        targets = select_targets(peft, model, self.target_modules)
        pretrained_heads = source.read_tensors(_list_reusable_tensors(model, heads, stored_shapes))

        if load_base:
            model = self._load_base(source, kind, config, heads)
        digest = sha256(source.file("config.json")).digest() + self._get_weights_digest(source, load_base)

        adapters = peft.LoraConfig(
            r=self.rank,
            lora_alpha=self.alpha,
            lora_dropout=self.dropout,
            target_modules=targets,
            modules_to_save=heads or None,
            task_type="SEQ_CLS" if self.classes else "CAUSAL_LM",
        )
        adapted = self.add_adapters(model, adapters)

        # Saved adapters name their base, from which peft loads it.
        base_name, revision = source.split_public_name()
        adapters.base_model_name_or_path = base_name
        adapters.revision = None if revision == "main" else revision

        # Loading draws random values for missing layers, and the meta device does not, so the generator is rewound.
        torch.set_rng_state(rng_state)
        adapter_names = init_adapters(peft, adapted, pretrained_heads)
        base_names = frozenset(name for name, _ in adapted.named_parameters()) - adapter_names

        return self.wrap(adapted, digest, base_names)

    def read_config(self) -> tuple[str, Any]:
        """Return the name of the ``transformers`` class for the task, and the base's config, set up for it."""
        source = Checkpoint(self.base)
        config = source.config(num_labels=self.classes) if self.classes else source.config()
        if not self.classes and _is_bidirectional(source.library(), config):
            raise ConfigError(
                f"{self.base!r} is bidirectional, not a causal language model; set LoRA.classes or use another base"
            )

        config.pad_token_id = config.get_text_config().pad_token_id = get_pad_token_id(config)
        kind = "AutoModelForSequenceClassification" if self.classes else "AutoModelForCausalLM"
        return kind, config

    def add_adapters(self, model: Any, adapters: Any) -> Any:
        """Return ``model`` as a ``PeftModel`` with the ``LoraConfig`` ``adapters``."""
        # GPT-2's Conv1D layers store their weights transposed. peft detects that too, but warns unless it is told.
        conv1d = Checkpoint(self.base).library().Conv1D
        adapters.fan_in_fan_out = any(isinstance(layer, conv1d) for layer in model.modules())

        try:
            return import_peft().get_peft_model(model, adapters)
        except ValueError as error:
            raise ConfigError(
                f"LoRA.target_modules do not match the layers of {self.base!r} ({first_line(error)})"
            ) from error

    def wrap(self, adapted: Any, digest: bytes, digested: frozenset[str]) -> Adapted:
        """Apply ``freeze_a`` and ``exchange_base_weights`` to a ``PeftModel``, and wrap it; the other arguments are those of ``Adapted``."""
        if self.freeze_a:
            freeze_a(adapted)
        if self.exchange_base_weights:
            unfreeze_base_layers(adapted, self.base)

        padding = get_pad_token_id(adapted.config) if self.classes else None
        module = Adapted(adapted, digest, digested, padding)
        module.widens_on_cpu = self.dtype == "auto" and not self.quantized
        return module

    def _load_base(self, source: Checkpoint, kind: str, config: Any, heads: Sequence[str]) -> Any:
        """Load the base's weights, of which only those of ``heads`` may be missing or have another shape."""
        settings: dict[str, Any] = {
            "dtype": "float32" if self.exchange_base_weights else self.dtype,
            "ignore_mismatched_sizes": True,
        }
        if self.quantized:
            settings["quantization_config"] = self._make_quantization_config(source, config, heads)
            settings["device_map"] = {"": "cpu"}

        model, missing = source.load(kind, config, **settings)
        head_prefixes = tuple(f"{head}." for head in heads)
        unloaded = [name for name in missing if not name.startswith(head_prefixes)]
        if unloaded:
            raise ConfigError(
                f"the weights of {self.base!r} do not match its config.json: {unloaded[0]!r} is missing or has another shape"
            )

        # transformers infers a model's loss from its class name, and warns if that is as old as GPT2LMHeadModel.
        if not self.classes and getattr(model, "loss_type", None) is None:
            model.loss_type = "ForCausalLM"

        if self.gradient_checkpointing:
            _enable_gradient_checkpointing(model)

        disable_cpu_repacking(model)
        return model

    def _make_quantization_config(self, source: Checkpoint, config: Any, heads: Sequence[str]) -> Any:
        """Return the ``bitsandbytes`` settings, which leave the output layers unquantized."""
        if find_spec("bitsandbytes") is None:
            raise MissingExtra("LoRA.quantized", "qlora")

        stored_dtype = config.dtype or config.get_text_config().dtype or "float32"
        return source.library().BitsAndBytesConfig(
            load_in_8bit=self.quantized == 8,
            load_in_4bit=self.quantized == 4,
            bnb_4bit_quant_type="nf4",
            bnb_4bit_compute_dtype=stored_dtype if self.dtype == "auto" else self.dtype,
            llm_int8_skip_modules=[*heads, "lm_head"],
            llm_int8_threshold=0.0,  # outlier columns are chosen per batch, which would let examples affect each other
        )

    def _get_weights_digest(self, source: Checkpoint, is_loaded: bool) -> bytes:
        """Return the digest of the base's weights. The setting ``digest`` stands in for it unless the base is loaded."""
        if self.digest and not is_loaded:
            return bytes.fromhex(self.digest)

        digest = source.digest_weights(download=is_loaded)
        if self.digest and digest.hex() != self.digest:
            raise ConfigError(
                f"frozen parameter mismatch: the local weights of {self.base!r} do not have the plan's LoRA.digest;"
                " copy the same files to every party"
            )

        return digest

    def compute_digest(self) -> str:
        """Return the value for ``digest``, from the base's weight files."""
        return Checkpoint(self.base).digest_weights(download=True).hex()

    def measure_weight_scale(self) -> float:
        """Return the typical root mean square of the weights in the base's layers, from a sample of its matrices.

        Raises:
            ConfigError: the base has no weights.
        """
        source = Checkpoint(self.base)
        shapes = source.list_tensors(download=True)

        # A layer's name has its number. That leaves out the embeddings, which are scaled otherwise.
        names = sorted(name for name, shape in shapes.items() if len(shape) == 2 and re.search(r"\.\d+\.", name))
        sample = [names[index] for index in Key.root(0).permutation(len(names))[:_SAMPLED_MATRICES]]
        matrices = [matrix for name in sample for matrix in source.read_tensors([name]).values()]

        scales = [float(matrix.float().square().mean().sqrt()) for matrix in matrices if matrix.itemsize > 1]
        if not scales:
            raise ConfigError(f"{self.base!r} has no unquantized weights; name the original model")
        return statistics.median(scales)

    def kind(self) -> str:
        """Return the base's architecture, such as ``"distilbert"``, from its ``config.json`` alone.

        Raises:
            ConfigError: it cannot be read.
        """
        return str(Checkpoint(self.base).config().model_type)

    def tokens(self, texts: Sequence[str], length: int) -> Array:
        """Return the first ``length`` tokens of each text: shape (n, length), int64, filled with padding on the right."""
        return Checkpoint(self.base).tokens(texts, length)

    def next_tokens(self, texts: Sequence[str], length: int) -> tuple[Array, Array]:
        """Return language-modelling inputs and their next-token labels, each of shape (n, length).

        Each text gets the tokenizer's end-of-text token, unless it already ends with it, so that the model learns to
        stop. A text of more than ``length`` tokens is cut, and loses that token too. Positions after the end of a text
        have the label -100, which losses ignore.
        """
        return Checkpoint(self.base).next_tokens(texts, length)


def import_peft() -> Any:
    """Return ``peft``.

    Raises:
        MissingExtra: it is not installed.
    """
    disable_hub_kernels()
    try:
        import peft
    except ModuleNotFoundError as error:
        raise MissingExtra("LoRA", "lora") from error
    return peft


def _list_reusable_tensors(model: Any, heads: Sequence[str], stored_shapes: Mapping[str, tuple[int, ...]]) -> list[str]:
    """Return the names of the heads' tensors that start from the checkpoint's values.

    A head for other classes is replaced as a whole, even if some of its layers have matching shapes.
    """
    shapes = {}
    for head in heads:
        for name, parameter in model.get_submodule(head).named_parameters(head):
            shapes[name] = tuple(parameter.shape)

    pretrained_heads = set()
    for head in heads:
        head_tensors = [name for name in shapes if name.startswith(f"{head}.")]
        if all(stored_shapes.get(name) == shapes[name] for name in head_tensors):
            pretrained_heads.add(head)

    return [name for name in shapes if name.partition(".")[0] in pretrained_heads]


def _enable_gradient_checkpointing(model: Any) -> None:
    if not model.supports_gradient_checkpointing:
        raise ConfigError(
            f"{type(model).__name__} does not support gradient checkpointing; remove LoRA.gradient_checkpointing"
        )

    # Later releases of transformers 5 deprecate the second name.
    enable = getattr(model, "activation_checkpointing_enable", None) or model.gradient_checkpointing_enable
    enable({"use_reentrant": False})  # the reentrant kind rejects autograd.grad


def _is_bidirectional(transformers: Any, config: Any) -> bool:
    """Return whether the model uses bidirectional attention."""
    masked = transformers.models.auto.modeling_auto.MODEL_FOR_MASKED_LM_MAPPING_NAMES
    return config.model_type in masked and not getattr(config, "is_decoder", False)
