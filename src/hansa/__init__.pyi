from hansa import aggregation as aggregation
from hansa import algorithms as algorithms
from hansa import analytics as analytics
from hansa import auditing as auditing
from hansa import benchmarks as benchmarks
from hansa import client as client
from hansa import data as data
from hansa import decentralized as decentralized
from hansa import distillation as distillation
from hansa import driver as driver
from hansa import errors as errors
from hansa import horizontal as horizontal
from hansa import learners as learners
from hansa import monitoring as monitoring
from hansa import remote as remote
from hansa import simulation as simulation
from hansa import vertical as vertical
from hansa.aggregation import adaptive_clip as adaptive_clip
from hansa.aggregation import clip as clip
from hansa.aggregation import discrete_gaussian as discrete_gaussian
from hansa.aggregation import dp_ftrl as dp_ftrl
from hansa.aggregation import duchi as duchi
from hansa.aggregation import encrypted_sum as encrypted_sum
from hansa.aggregation import gaussian as gaussian
from hansa.aggregation import helper_sum as helper_sum
from hansa.aggregation import local_gaussian as local_gaussian
from hansa.aggregation import local_laplace as local_laplace
from hansa.aggregation import mean as mean
from hansa.aggregation import priv_unit as priv_unit
from hansa.aggregation import quantize as quantize
from hansa.aggregation import secure_groups as secure_groups
from hansa.aggregation import secure_sum as secure_sum
from hansa.aggregation import skellam as skellam
from hansa.aggregation import two_server_sum as two_server_sum
from hansa.aggregation import verifiable_sum as verifiable_sum
from hansa.aggregation import zstd as zstd
from hansa.aggregation.compression.count_sketch import count_sketch as count_sketch
from hansa.aggregation.compression.power_sgd import powersgd as powersgd
from hansa.aggregation.compression.random_k import random_k as random_k
from hansa.aggregation.compression.sign_sgd import signsgd as signsgd
from hansa.aggregation.compression.soteria import soteria as soteria
from hansa.aggregation.compression.top_k import top_k as top_k
from hansa.aggregation.robust import arc as arc
from hansa.aggregation.robust import bucketing as bucketing
from hansa.aggregation.robust import bulyan as bulyan
from hansa.aggregation.robust import caf as caf
from hansa.aggregation.robust import centered_clip as centered_clip
from hansa.aggregation.robust import dnc as dnc
from hansa.aggregation.robust import fed_mgda as fed_mgda
from hansa.aggregation.robust import flame as flame
from hansa.aggregation.robust import fltrust as fltrust
from hansa.aggregation.robust import foolsgold as foolsgold
from hansa.aggregation.robust import geometric_median as geometric_median
from hansa.aggregation.robust import krum as krum
from hansa.aggregation.robust import mda as mda
from hansa.aggregation.robust import meamed as meamed
from hansa.aggregation.robust import median as median
from hansa.aggregation.robust import multi_krum as multi_krum
from hansa.aggregation.robust import nnm as nnm
from hansa.aggregation.robust import norm_bound as norm_bound
from hansa.aggregation.robust import quarantine as quarantine
from hansa.aggregation.robust import screen as screen
from hansa.aggregation.robust import trimmed_mean as trimmed_mean
from hansa.aggregation.robust import worker_momentum as worker_momentum
from hansa.artifacts.gains import Gains as Gains
from hansa.artifacts.model_artifact import read_model as read_model
from hansa.artifacts.saved_run import read_run as read_run
from hansa.benchmarks.running import benchmark as benchmark
from hansa.core.terms import PartyShare as PartyShare
from hansa.cross_validation import cross_validate as cross_validate
from hansa.decentralized import DecentralizedSGD as _DecentralizedSGD
from hansa.driver import Driven as Driven
from hansa.driver import Driver as Driver
from hansa.horizontal import AFL as AFL
from hansa.horizontal import APFL as APFL
from hansa.horizontal import IFCA as IFCA
from hansa.horizontal import MOON as MOON
from hansa.horizontal import TERM as TERM
from hansa.horizontal import AdaBest as AdaBest
from hansa.horizontal import CrossSiteEvaluation as CrossSiteEvaluation
from hansa.horizontal import Cyclic as Cyclic
from hansa.horizontal import Ditto as Ditto
from hansa.horizontal import EarlyStopping as EarlyStopping
from hansa.horizontal import Evaluation as Evaluation
from hansa.horizontal import FedAdagrad as FedAdagrad
from hansa.horizontal import FedAdam as FedAdam
from hansa.horizontal import FedAvg as FedAvg
from hansa.horizontal import FedAvgM as FedAvgM
from hansa.horizontal import FedBABU as FedBABU
from hansa.horizontal import FedBN as FedBN
from hansa.horizontal import FedBuff as FedBuff
from hansa.horizontal import FedCM as FedCM
from hansa.horizontal import FedDyn as FedDyn
from hansa.horizontal import FederatedGBDT as FederatedGBDT
from hansa.horizontal import FedEx as FedEx
from hansa.horizontal import FedExLoRA as FedExLoRA
from hansa.horizontal import FedExP as FedExP
from hansa.horizontal import FedLC as FedLC
from hansa.horizontal import FedNova as FedNova
from hansa.horizontal import FedPer as FedPer
from hansa.horizontal import FedProx as FedProx
from hansa.horizontal import FedRep as FedRep
from hansa.horizontal import FedSAM as FedSAM
from hansa.horizontal import FedSGD as FedSGD
from hansa.horizontal import FedYogi as FedYogi
from hansa.horizontal import FLoRA as FLoRA
from hansa.horizontal import HetLoRA as HetLoRA
from hansa.horizontal import LGFedAvg as LGFedAvg
from hansa.horizontal import MimeLite as MimeLite
from hansa.horizontal import PerFedAvg as PerFedAvg
from hansa.horizontal import PFedMe as PFedMe
from hansa.horizontal import QFedAvg as QFedAvg
from hansa.horizontal import RoLoRA as RoLoRA
from hansa.horizontal import Scaffold as Scaffold
from hansa.learners.optimizers import SGD as SGD
from hansa.learners.optimizers import Adam as Adam
from hansa.learners.optimizers import AdamW as AdamW
from hansa.plan import Plan as Plan
from hansa.remote.connection import connect as connect
from hansa.reporting.compare import compare as compare
from hansa.search.experiment_grid import grid as grid
from hansa.simulation.run import Run as Run
from hansa.simulation.settings import Simulation as Simulation
from hansa.simulation.simulate import simulate as simulate
from hansa.starter import starter_plan as starter_plan
from hansa.unlearning import unlearn_party as unlearn_party

__version__: str

# Names of 0.2.0
transfer = distillation
fl_trust = fltrust
correlated_gaussian = dp_ftrl
gaussian_each = local_gaussian
laplace_each = local_laplace
low_rank = powersgd
one_bit = signsgd
proven_sum = verifiable_sum

# Names of 0.3.0
Boosting = FederatedGBDT
DPSGD = _DecentralizedSGD
Stop = EarlyStopping
