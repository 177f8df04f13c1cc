"""Federate a training script that runs in its own process, under :class:`hansa.learners.Script`::

    from hansa import client

    for task in client.rounds(model):
        train_one_epoch(model)
        client.send(model, examples=len(dataset))

This package needs only NumPy and safetensors. A node copies it onto the script's ``PYTHONPATH``, so the script's
environment needs no Hansa. It also offers NVFlare's Client API: ``import hansa.client as flare``.
"""

# The modules import safetensors where they use it, because `hansa import flower --python` must work without it.
from hansa.client.dp_sgd import make_private
from hansa.client.exchange import prepare_process as _prepare_process
from hansa.client.fl_model import FLModel, MetaKey, ParamsType
from hansa.client.loop import get_final_model, receive, rounds, send
from hansa.client.nvflare import (
    get_config,
    get_job_id,
    get_site_name,
    get_task_name,
    init,
    is_evaluate,
    is_running,
    is_submit_model,
    is_train,
    shutdown,
    system_info,
)
from hansa.client.task import Task
from hansa.client.tracking import AnalyticsDataType, log
from hansa.client.trainers import patch

# A script reads HANSA_DATA, and may start a loader's workers, before it calls anything here.
_prepare_process()

__all__ = [
    "AnalyticsDataType",
    "FLModel",
    "MetaKey",
    "ParamsType",
    "Task",
    "get_config",
    "get_final_model",
    "get_job_id",
    "get_site_name",
    "get_task_name",
    "init",
    "is_evaluate",
    "is_running",
    "is_submit_model",
    "is_train",
    "log",
    "make_private",
    "patch",
    "receive",
    "rounds",
    "send",
    "shutdown",
    "system_info",
]
