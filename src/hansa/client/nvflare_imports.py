"""Resolves ``import nvflare...`` to Hansa, so that a script for NVFlare's Client API runs unchanged.

With the launcher option ``nvflare``, the node puts a module ``nvflare`` first on the script's ``PYTHONPATH``, which calls
:func:`install`. It therefore also acts in child processes, and hides an installed NVFlare, whose Client API would look for
an NVFlare server.
"""

from __future__ import annotations

import sys
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec
from importlib.util import module_from_spec
from types import ModuleType
from typing import Any, Final

from hansa import client
from hansa.client import nvflare_helpers as helpers
from hansa.client import tracking


def _select(module: ModuleType, *names: str) -> dict[str, Any]:
    return {name: getattr(module, name) for name in names}


_CLIENT_API: Final = _select(client, *client.__all__) | _select(helpers, "train", "evaluate")
_WRITERS: Final = _select(tracking, "SummaryWriter", "WandBWriter", "MLflowWriter")

MODULES: Final[dict[str, dict[str, Any]]] = {
    "nvflare.apis.analytix": _select(client, "AnalyticsDataType"),
    "nvflare.apis.fl_constant": _select(helpers, "FLMetaKey"),
    "nvflare.app_common.abstract.fl_model": _select(client, "FLModel", "ParamsType") | {"MetaKey": helpers.FLMetaKey},
    "nvflare.app_common.app_constant": _select(helpers, "AlgorithmConstants", "ModelName"),
    "nvflare.app_common.np.constants": _select(helpers, "NPConstants"),
    "nvflare.app_common.utils.fedprox_utils": _select(helpers, "get_fedprox_mu"),
    "nvflare.app_opt.monai.decomposers": _select(helpers, "register_monai_types"),
    "nvflare.app_opt.pt.fedproxloss": _select(helpers, "PTFedProxLoss"),
    "nvflare.app_opt.sklearn.data_loader": _select(helpers, "load_data", "load_data_for_range"),
    "nvflare.app_opt.tf.fedprox_loss": {"TFFedProxLoss": helpers.make_keras_fedprox_loss},
    "nvflare.client": _CLIENT_API,
    "nvflare.client.api": _CLIENT_API,
    "nvflare.client.hf": _CLIENT_API,
    "nvflare.client.lightning": _CLIENT_API | {"logger": tracking.make_lightning_logger},
    "nvflare.client.tracking": _WRITERS | _select(client, "init", "log", "shutdown"),
    "nvflare.fuel.utils.import_utils": _select(helpers, "optional_import"),
    "nvflare.fuel.utils.network_utils": _select(helpers, "get_open_ports"),
}
"""The contents of each module. Their parent packages are empty."""


class _Importer(MetaPathFinder, Loader):
    """Creates the modules of :data:`MODULES`, and explains why the rest of NVFlare is missing."""

    def find_spec(self, fullname: str, path: Any = None, target: Any = None) -> ModuleSpec | None:
        if not fullname.startswith("nvflare."):
            return None
        if any(f"{name}.".startswith(f"{fullname}.") for name in MODULES):
            return ModuleSpec(fullname, self, origin="Hansa's launcher option nvflare", is_package=True)

        if fullname.endswith(".scaffold"):
            remedy = "run a PyTorch script for FedAvg under the protocol scaffold, which corrects its optimizer's steps"
        else:
            remedy = "replace server code by a plan or a driver, and put other helpers beside the script"
        raise ModuleNotFoundError(f"Hansa provides NVFlare's Client API, but not {fullname}; {remedy}", name=fullname)

    def exec_module(self, module: ModuleType) -> None:
        vars(module).update(MODULES.get(module.__name__, {}))


def install() -> None:
    """Make the package ``nvflare`` and its modules importable in this process."""
    importer = _Importer()
    sys.meta_path.insert(0, importer)
    sys.modules["nvflare"] = module_from_spec(ModuleSpec("nvflare", importer, is_package=True))
