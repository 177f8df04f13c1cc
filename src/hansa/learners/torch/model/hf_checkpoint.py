"""Loading of a Hugging Face checkpoint from a folder or the Hub: its config, weights, digest and tokenizer."""

from __future__ import annotations

import copy
import json
import re
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from hashlib import sha256
from itertools import product
from pathlib import Path
from typing import Any, Final, final

import numpy as np
import torch
from safetensors import SafetensorError, safe_open

from hansa.config import registry, validation
from hansa.config.checkpoints import locate
from hansa.config.checkpoints.hub_errors import explain_error, explain_hub_error
from hansa.config.checkpoints.manifest import INDEX, hash_file
from hansa.config.checkpoints.names import is_pinned, split_digest
from hansa.core.tensor import Array
from hansa.data.lazy.chat_format import IGNORED
from hansa.data.lazy.tokens import encode_with_end
from hansa.errors import ConfigError, DataError, MissingExtra
from hansa.learners.torch.model.conversion import bytes_of
from hansa.learners.torch.model.hub_kernels import disable_hub_kernels

DIGEST_BYTES: Final = 32
UNKNOWN_DIGEST: Final = bytes(DIGEST_BYTES)
"""The digest of a checkpoint whose folder holds no weights."""
_WEIGHTS: Final = "model.safetensors"


@final
@dataclass(frozen=True)
class Checkpoint:
    """A pretrained transformer checkpoint.

    *Guarantees*: no code from the checkpoint runs. Weights are read only from its own safetensors files.

    Args:
        base: ``"hf:"`` plus a Hugging Face Hub model name or a local folder. A name may end in ``@`` and a branch, tag
            or commit. If a digest follows, as ``@sha256:...``, only the files with that digest are read.
    """

    base: str

    def library(self) -> Any:
        """Return ``transformers``, which can then fetch no kernels.

        Raises:
            ConfigError: this machine does not allow the model.
            MissingExtra: the library is not installed.
        """
        if not is_pinned(self.base):  # a node judges a pinned checkpoint before it fetches the files
            registry.require_listed(self.base)

        disable_hub_kernels()
        try:
            import transformers
        except ModuleNotFoundError as error:
            raise MissingExtra(f"the model {self.base!r}", "lora") from error

        return transformers

    def config(self, **settings: Any) -> Any:
        """Return the model's settings, with these changes.

        Raises:
            ConfigError: they cannot be read.
        """
        transformers = self.library()
        with self._translate_errors():
            return transformers.AutoConfig.from_pretrained(**self._source(), **settings)

    def load(self, kind: str, config: Any, **settings: Any) -> tuple[Any, list[str]]:
        """Load the model with a ``transformers`` class such as ``"AutoModel"``; also return the keys not loaded.

        ``settings`` go to ``from_pretrained``; the dtype defaults to float32.

        Raises:
            ConfigError: the checkpoint has no weights of its own, or they cannot be read.
        """
        self._require_own_weights()
        with self._translate_errors():
            model, loading_info = getattr(self.library(), kind).from_pretrained(
                **self._source(),
                config=config,
                use_safetensors=True,
                output_loading_info=True,
                **{"dtype": torch.float32, **settings},
                attn_implementation=None,  # config.json could otherwise name a kernel to fetch from the Hub
            )

        mismatched_keys = [key for key, *_ in loading_info["mismatched_keys"]]
        return model, sorted({*loading_info["missing_keys"], *mismatched_keys})

    def build_on_meta(self, kind: str, config: Any) -> Any:
        """Return the model that :meth:`load` would, on the meta device, where it takes no memory."""
        transformers = self.library()
        with self._translate_errors(), torch.device("meta"):
            return getattr(transformers, kind).from_config(
                copy.deepcopy(config), trust_remote_code=False, attn_implementation=None
            )

    def list_tensors(self, download: bool) -> dict[str, tuple[int, ...]]:
        """Return the shapes of the stored tensors by name, from the files' headers.

        For a folder without weights, return the tensors of the architecture that ``config.json`` names.

        Args:
            download: whether to download uncached files, instead of reading their headers from the Hub.
        """
        shapes: dict[str, tuple[int, ...]] = {}
        name, revision = self.split_name()
        with self._translate_errors():
            for file, path in self._locate_weights(download).items():
                if path is None:
                    header = _import_hub().parse_safetensors_file_metadata(name, file, revision=revision)
                    shapes |= {key: tuple(info.shape) for key, info in header.tensors.items()}
                    continue
                with safe_open(path, framework="np") as opened:
                    shapes |= {key: tuple(opened.get_slice(key).get_shape()) for key in opened.keys()}  # noqa: SIM118

            if shapes:
                return shapes

            model = self._build_stored_architecture()

        return {key: tuple(value.shape) for key, value in model.state_dict().items()}

    def _build_stored_architecture(self) -> Any:
        """Return, on the meta device, the class of model that ``config.json`` names, or else the likeliest one."""
        transformers = self.library()
        config = self.config(attn_implementation=None)
        class_name = config.architectures[0] if config.architectures else ""
        architecture = getattr(transformers, class_name, None)
        if isinstance(architecture, type) and issubclass(architecture, transformers.PreTrainedModel):
            with torch.device("meta"):
                return architecture(config)

        # Encoders such as BERT have a causal variant too, which their setting is_decoder selects.
        is_causal = type(config) in transformers.MODEL_FOR_CAUSAL_LM_MAPPING and not hasattr(config, "is_decoder")
        return self.build_on_meta("AutoModelForCausalLM" if is_causal else "AutoModel", config)

    def read_tensors(self, names: Sequence[str]) -> dict[str, torch.Tensor]:
        """Read a few tensors, without loading the model; none from a folder without weights."""
        tensors: dict[str, torch.Tensor] = {}
        with self._translate_errors():
            if names:
                for path in self._locate_weights(download=True).values():
                    with safe_open(str(path), framework="pt") as opened:
                        tensors |= {name: opened.get_tensor(name) for name in set(names).intersection(opened.keys())}

        return tensors

    def digest_weights(self, download: bool) -> bytes:
        """Return the SHA-256 of the weight file or, for shards, of their digests in the order of their names.

        A process hashes each file once. A folder without weights gives :data:`UNKNOWN_DIGEST`.

        Args:
            download: whether to download uncached files, instead of asking the Hub for their digests.
        """
        digests = []
        with self._translate_errors():
            for file, path in self._locate_weights(download).items():
                if path is None:
                    digests.append(self._request_digest(file) or hash_file(self._download(file)))
                else:
                    digests.append(hash_file(path))

        if len(digests) > 1:
            return sha256(b"".join(digests)).digest()
        return digests[0] if digests else UNKNOWN_DIGEST

    def _request_digest(self, file: str) -> bytes | None:
        """Return a file's SHA-256 as the Hub reports it; None for a small file, which has a git hash instead."""
        hub = _import_hub()
        name, revision = self.split_name()
        etag = hub.get_hf_file_metadata(hub.hf_hub_url(name, file, revision=revision)).etag or ""
        return bytes.fromhex(etag) if re.fullmatch("[0-9a-f]{64}", etag) else None

    def _locate_weights(self, download: bool) -> dict[str, Path | None]:
        """Return the weight files by name, in order, with their local paths; None for a file that is only on the Hub."""
        name, revision = self.split_name()
        is_folder = Path(name).is_dir()
        if is_folder and not any(Path(name).glob("*.safetensors")) and not any(Path(name).glob("*.bin")):
            return {}

        self._require_own_weights()
        files = self._list_weight_files()
        if download or is_folder:
            return {file: self._download(file) for file in files}

        cached = {file: _import_hub().try_to_load_from_cache(name, file, revision=revision) for file in files}
        return {file: Path(path) if isinstance(path, str) else None for file, path in cached.items()}

    def _list_weight_files(self) -> list[str]:
        """Return the name of the single weight file, or the sorted names of the shards that an index file lists."""
        name, revision = self.split_name()
        entry: str = json.loads(self.file("config.json")).get(
            "transformers_weights"
        )  # from_pretrained prefers this file
        if not entry:
            has_single_file = self.library().utils.has_file(name, _WEIGHTS, revision=revision)
            entry = _WEIGHTS if has_single_file else INDEX

        if not entry.endswith(".json"):
            return [entry]

        file_by_tensor = json.loads(self.file(entry))["weight_map"]
        return sorted(set(file_by_tensor.values()))

    def _download(self, file: str) -> Path:
        """Return a file's local path; a file on the Hub is downloaded unless it is cached."""
        name, revision = self.split_name()
        return Path(self.library().utils.cached_file(name, file, revision=revision))

    def digest(self, model: Any, missing: Sequence[str]) -> bytes:
        """Return the SHA-256 of ``config.json`` and of every loaded tensor, with its name and shape."""
        state = sha256(sha256(self.file("config.json")).digest())
        hash_tensors(state, {name: value for name, value in model.state_dict().items() if name not in missing})
        return state.digest()

    def file(self, name: str) -> bytes:
        """Return the content of a file beside the weights.

        Raises:
            ConfigError: there is none.
        """
        with self._translate_errors():
            return self._download(name).read_bytes()

    def tokens(self, texts: Sequence[str], length: int) -> Array:
        """Return the first ``length`` tokens of each text: shape (n, length), int64, filled with padding on the right."""
        _check_texts(texts, length)
        padding = get_pad_token_id(self.config())
        rows = self.load_tokenizer()(list(texts), truncation=True, max_length=length)["input_ids"]

        token_ids = np.full((len(rows), length), padding, np.int64)
        for row, tokens in zip(token_ids, rows, strict=True):
            row[: len(tokens)] = tokens
        return token_ids

    def next_tokens(self, texts: Sequence[str], length: int) -> tuple[Array, Array]:
        """Return a language model's inputs and labels, as :meth:`hansa.learners.LoRA.next_tokens` describes them."""
        _check_texts(texts, length)
        x = np.full((len(texts), length), get_pad_token_id(self.config()), np.int64)
        y = np.full((len(texts), length), IGNORED, np.int64)

        tokenizer = self.load_tokenizer()
        for row, text in enumerate(texts):
            # The text is cut after the end-of-text token is added, so that no model learns to stop in mid-sentence.
            tokens = encode_with_end(tokenizer, text)
            inputs = tokens[:length]
            labels = tokens[1 : length + 1]
            x[row, : len(inputs)] = inputs
            y[row, : len(labels)] = labels

        return x, y

    def load_tokenizer(self) -> Any:
        """Return the checkpoint's tokenizer."""
        with self._translate_errors():
            return self.library().AutoTokenizer.from_pretrained(**self._source())

    def _require_own_weights(self) -> None:
        """Check that the checkpoint contains safetensors weights, so that the library fetches none from elsewhere."""
        name, revision = self.split_name()
        utils = self.library().utils
        with self._translate_errors():
            adapters = utils.find_adapter_config_file(name, revision=revision)
            has_safetensors = any(utils.has_file(name, file, revision=revision) for file in (_WEIGHTS, INDEX))

        if adapters is not None:  # an adapter config can point to an arbitrary base model
            raise ConfigError(
                f"{self.base!r} is an adapter checkpoint; merge it into its base model and save the result"
            )
        if not has_safetensors:  # the library might fall back to weights that a third party submitted to the Hub
            raise ConfigError(
                f"{self.base!r} has no safetensors weights; save it to a folder as safetensors and use that folder"
            )

    def _source(self) -> dict[str, Any]:
        """Return the arguments by which ``from_pretrained`` finds the checkpoint, and runs none of its code."""
        name, revision = self.split_name()
        return {"pretrained_model_name_or_path": name, "revision": revision, "trust_remote_code": False}

    def split_name(self) -> tuple[str, str]:
        """Return the name or folder from which the model is read, and its revision."""
        name, digest = split_digest(self.base)
        return (str(locate(name, digest)), "main") if digest else self.split_public_name()

    def split_public_name(self) -> tuple[str, str]:
        """Return the name or folder under which other programs find the model, and its revision."""
        source, _ = split_digest(self.base)
        name, _, revision = source.partition("@")
        if revision and not Path(source).is_dir():
            return (name, revision)
        return (source, "main")

    @contextmanager
    def _translate_errors(self) -> Iterator[None]:
        """Convert the library's errors to a ``ConfigError``, and silence its logs and progress bars."""
        logs = self.library().utils.logging
        level = logs.get_verbosity()
        had_progress_bars = logs.is_progress_bar_enabled()
        logs.set_verbosity_error()
        logs.disable_progress_bar()

        try:
            yield
        except ConfigError:
            raise
        except (
            OSError,
            ValueError,
            RuntimeError,
            KeyError,
            SafetensorError,
            _import_hub().utils.httpx.HTTPError,
        ) as error:
            if explanation := explain_hub_error(error):
                raise ConfigError(f"the model {self.base!r} cannot be loaded: {explanation}") from error
            raise ConfigError(
                f"the model {self.base!r} cannot be loaded ({explain_error(error)}); give a Hugging Face Hub model name,"
                " or a folder with config.json and safetensors weights"
            ) from error
        finally:
            logs.set_verbosity(level)
            if had_progress_bars:
                logs.enable_progress_bar()


def _check_texts(texts: Sequence[str], length: int) -> None:
    validation.count("length", length)
    if isinstance(texts, str):
        raise DataError("texts must be a list of strings, not a single string")


def _import_hub() -> Any:
    import huggingface_hub

    return huggingface_hub


def hash_tensors(state: Any, tensors: dict[str, torch.Tensor]) -> None:
    """Add tensors to a hash, by name, with their names, dtypes and shapes."""
    for name, value in sorted(tensors.items()):
        state.update(f"{name} {value.dtype} {tuple(value.shape)}\n".encode())
        state.update(bytes_of(value))


def get_pad_token_id(config: Any) -> int:
    """Return the padding token id, falling back to the end-of-sequence id and then to 0."""
    for name, part in product(("pad_token_id", "eos_token_id"), (config.get_text_config(), config)):
        token = getattr(part, name, None)
        if token is not None:
            return int(token[0] if isinstance(token, list) else token)
    return 0


def first_line(error: Exception) -> str:
    """Return the first line of an error's text."""
    return str(error).strip().partition("\n")[0]
