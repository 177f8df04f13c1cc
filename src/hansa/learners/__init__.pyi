from hansa.learners import metrics as metrics
from hansa.learners import objectives as objectives
from hansa.learners import schedules as schedules
from hansa.learners.boosting import BoostedTrees as BoostedTrees
from hansa.learners.boosting import GradientBoosting as GradientBoosting
from hansa.learners.flower import Flower as Flower
from hansa.learners.jax import Jax as Jax
from hansa.learners.keras import Keras as Keras
from hansa.learners.lightgbm import LightGBM as LightGBM
from hansa.learners.numpy import MLP as MLP
from hansa.learners.numpy import Linear as Linear
from hansa.learners.numpy import Softmax as Softmax
from hansa.learners.optimizers import SGD as SGD
from hansa.learners.optimizers import Adam as Adam
from hansa.learners.optimizers import AdamW as AdamW
from hansa.learners.pretrained import Pretrained as Pretrained
from hansa.learners.script import Script as Script
from hansa.learners.server_optimizers import ServerAdagrad as ServerAdagrad
from hansa.learners.server_optimizers import ServerAdam as ServerAdam
from hansa.learners.server_optimizers import ServerOptimizer as ServerOptimizer
from hansa.learners.server_optimizers import ServerSGD as ServerSGD
from hansa.learners.server_optimizers import ServerYogi as ServerYogi
from hansa.learners.sklearn.learner import Sklearn as Sklearn
from hansa.learners.torch import ClientContext as ClientContext
from hansa.learners.torch import HuggingFace as HuggingFace
from hansa.learners.torch import Lightning as Lightning
from hansa.learners.torch import LoRA as LoRA
from hansa.learners.torch import Torch as Torch
from hansa.learners.torch import TorchLoop as TorchLoop
from hansa.learners.xgboost import XGBoost as XGBoost
from hansa.privacy.dp_sgd import DPSGDConfig as DPSGDConfig
from hansa.privacy.opacus_config import OpacusConfig as OpacusConfig

# Names of 0.2.0
ExamplePrivacy = DPSGDConfig
