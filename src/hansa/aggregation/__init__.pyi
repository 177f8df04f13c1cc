from hansa.aggregation.adaptive_clipping import AdaptiveClip as AdaptiveClip
from hansa.aggregation.adaptive_clipping import adaptive_clip as adaptive_clip
from hansa.aggregation.clipping import Clip as Clip
from hansa.aggregation.clipping import clip as clip
from hansa.aggregation.compression.count_sketch import CountSketch as CountSketch
from hansa.aggregation.compression.count_sketch import count_sketch as count_sketch
from hansa.aggregation.compression.power_sgd import PowerSGD as PowerSGD
from hansa.aggregation.compression.power_sgd import powersgd as powersgd
from hansa.aggregation.compression.quantization import Quantize as Quantize
from hansa.aggregation.compression.quantization import quantize as quantize
from hansa.aggregation.compression.random_k import RandomK as RandomK
from hansa.aggregation.compression.random_k import random_k as random_k
from hansa.aggregation.compression.sign_sgd import SignSGD as SignSGD
from hansa.aggregation.compression.sign_sgd import signsgd as signsgd
from hansa.aggregation.compression.soteria import Soteria as Soteria
from hansa.aggregation.compression.soteria import soteria as soteria
from hansa.aggregation.compression.top_k import TopK as TopK
from hansa.aggregation.compression.top_k import top_k as top_k
from hansa.aggregation.compression.zstd import Zstd as Zstd
from hansa.aggregation.compression.zstd import zstd as zstd
from hansa.aggregation.contributions import Coded as Coded
from hansa.aggregation.contributions import Contribution as Contribution
from hansa.aggregation.dp.distributed import DiscreteGaussian as DiscreteGaussian
from hansa.aggregation.dp.distributed import Skellam as Skellam
from hansa.aggregation.dp.distributed import discrete_gaussian as discrete_gaussian
from hansa.aggregation.dp.distributed import skellam as skellam
from hansa.aggregation.dp.dp_ftrl import DPFTRL as DPFTRL
from hansa.aggregation.dp.dp_ftrl import dp_ftrl as dp_ftrl
from hansa.aggregation.dp.duchi import Duchi as Duchi
from hansa.aggregation.dp.duchi import duchi as duchi
from hansa.aggregation.dp.gaussian import Gaussian as Gaussian
from hansa.aggregation.dp.gaussian import gaussian as gaussian
from hansa.aggregation.dp.laplace import LocalLaplace as LocalLaplace
from hansa.aggregation.dp.laplace import local_laplace as local_laplace
from hansa.aggregation.dp.local import LocalGaussian as LocalGaussian
from hansa.aggregation.dp.local import local_gaussian as local_gaussian
from hansa.aggregation.dp.priv_unit import PrivUnit as PrivUnit
from hansa.aggregation.dp.priv_unit import priv_unit as priv_unit
from hansa.aggregation.secure.helper_sum import HelperSum as HelperSum
from hansa.aggregation.secure.helper_sum import helper_sum as helper_sum
from hansa.aggregation.secure.homomorphic import EncryptedSum as EncryptedSum
from hansa.aggregation.secure.homomorphic import encrypted_sum as encrypted_sum
from hansa.aggregation.secure.robust_groups import SecureGroups as SecureGroups
from hansa.aggregation.secure.robust_groups import secure_groups as secure_groups
from hansa.aggregation.secure.secagg import SecureSum as SecureSum
from hansa.aggregation.secure.secagg import secure_sum as secure_sum
from hansa.aggregation.secure.two_server import TwoServerSum as TwoServerSum
from hansa.aggregation.secure.two_server import two_server_sum as two_server_sum
from hansa.aggregation.secure.verifiable import VerifiableSum as VerifiableSum
from hansa.aggregation.secure.verifiable import verifiable_sum as verifiable_sum
from hansa.aggregation.weighted_mean import WeightedMean as WeightedMean
from hansa.aggregation.weighted_mean import mean as mean
from hansa.core.pipeline import ClientStage as ClientStage
from hansa.core.pipeline import Codec as Codec
from hansa.core.pipeline import Expected as Expected
from hansa.core.pipeline import Packing as Packing
from hansa.core.pipeline import Pipeline as Pipeline
from hansa.core.pipeline import Projection as Projection
from hansa.core.pipeline import ServerStage as ServerStage
from hansa.core.pipeline import Stage as Stage
from hansa.core.pipeline import StageContext as StageContext
from hansa.core.pipeline import stages as stages
from hansa.core.pipeline_typing import compose as compose

# Names of 0.2.0
Turn = StageContext
CorrelatedGaussian = DPFTRL
GaussianEach = LocalGaussian
LaplaceEach = LocalLaplace
LowRank = PowerSGD
OneBit = SignSGD
ProvenSum = VerifiableSum
correlated_gaussian = dp_ftrl
gaussian_each = local_gaussian
laplace_each = local_laplace
low_rank = powersgd
one_bit = signsgd
proven_sum = verifiable_sum

# Names of 0.3.0
Averaging = WeightedMean
