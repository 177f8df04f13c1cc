"""A model that is a tree of tensors, such as a dict of arrays or the parameters of a JAX model.

Functional code does not change a tree, but replaces it: ``params = step(params)``. Loading the global model into the first
tree would then have no effect, so it is also loaded into the tree that the script last sent. Reference counts tell whether
the script still holds either. If it holds neither, it must read the model from the task.
"""

from __future__ import annotations

import sys
from collections.abc import Mapping
from typing import Any, final

import numpy as np

from hansa.client import trees
from hansa.client.state import is_random_state
from hansa.client.tensors import ModelTensor, ModelView, assign, convert_like, fit_arrays, is_float, is_jax


@final
class TreeView(ModelView):
    """Floating-point tensors are trainable, except for Flax's ``batch_stats``. The others are statistics too.

    A plain number, a random key and BatchNorm's count of batches are counters.
    """

    def __init__(self, tree: Any) -> None:
        self._trees = {"declared": tree}

    def get_tree(self) -> Any:
        return self._trees.get("sent", self._trees["declared"])

    def list_tensors(self) -> dict[str, ModelTensor]:
        tensors = {}
        for name, tensor in trees.flatten(self.get_tree()).items():
            is_counter = isinstance(tensor, int) or is_random_state(tensor) or name.endswith("num_batches_tracked")
            if is_float(tensor):
                role = "statistic" if name.startswith("batch_stats.") else "trainable"
            else:
                role = "counter" if is_counter else "statistic"
            tensors[name] = ModelTensor(tensor, role)
        return tensors

    def follow(self, sent: Any) -> None:
        """Load later models into the tree that the script has sent too, if it may have replaced the declared one."""
        self._trees.pop("sent", None)
        if sent is self._trees["declared"]:
            return

        own = self.get_all()
        may_be_replaced = not _is_shared(self._trees, "declared") or any(map(is_jax, own.values()))
        if may_be_replaced and trees.flatten(sent).keys() == own.keys():
            self._trees["sent"] = sent

    def load(self, arrays: Mapping[str, Any]) -> None:
        arrays = fit_arrays(arrays, self.get_all())
        self.is_followed = any(_can_reach_script(self._trees, key) for key in self._trees)
        for key in self._trees:
            self._trees[key] = load_tree(self._trees[key], arrays)


def load_tree(node: Any, arrays: Mapping[str, Any], path: str = "") -> Any:
    """Load arrays into a tree, in place as far as it is mutable, and return the loaded tree."""
    children = trees.list_children(node)
    if children is None:
        if path not in arrays or assign(node, arrays[path]):
            return node
        return convert_like(node, arrays[path])

    loaded = {key: load_tree(child, arrays, trees.join(path, key)) for key, child in children}
    replaced = [key for key, child in children if loaded[key] is not child]
    if replaced and not trees.is_mutable(node):
        return trees.rebuild(node, loaded)

    for key in replaced:
        node[key] = loaded[key]
    return node


def _is_shared(parent: Any, key: Any) -> bool:
    """Return whether anything besides ``parent`` refers to one of its entries."""
    unshared = [object()]  # the count includes temporary references, which depend on the version of Python
    return sys.getrefcount(parent[key]) > sys.getrefcount(unshared[0])


def _can_reach_script(parent: Any, key: Any, is_held: bool = False) -> bool:
    """Return whether loading into an entry can change what the script sees. ``is_held`` says that it holds ``parent``."""
    is_held = is_held or _is_shared(parent, key)
    node = parent[key]

    if isinstance(node, np.ndarray):
        return node.flags.writeable and (is_held or node.base is not None)
    if trees.is_tensor(node):  # a torch tensor or a variable may share its memory with the script's model
        return any(hasattr(node, method) for method in ("detach", "assign", "get_metadata"))
    if is_held and trees.is_mutable(node):
        return True

    if isinstance(node, (dict, list, tuple)):
        keys = list(node) if isinstance(node, dict) else range(len(node))
        return any(_can_reach_script(node, child_key, is_held) for child_key in keys)

    return False  # any other pytree is immutable
