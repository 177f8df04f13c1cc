"""An alias of :mod:`hansa.client`, for scripts that imported ``nvflare.client.lightning``."""

from hansa.client import *  # noqa: F403
from hansa.client.tracking import make_lightning_logger

logger = make_lightning_logger
