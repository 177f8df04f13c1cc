from hansa.aggregation.robust.filters import Filter as Filter
from hansa.aggregation.robust.mixing import Mixing as Mixing
from hansa.aggregation.robust.preaggregation.arc import ARC as ARC
from hansa.aggregation.robust.preaggregation.arc import arc as arc
from hansa.aggregation.robust.preaggregation.bucketing import Bucketing as Bucketing
from hansa.aggregation.robust.preaggregation.bucketing import bucketing as bucketing
from hansa.aggregation.robust.preaggregation.nnm import NNM as NNM
from hansa.aggregation.robust.preaggregation.nnm import nnm as nnm
from hansa.aggregation.robust.preaggregation.quarantine import Quarantine as Quarantine
from hansa.aggregation.robust.preaggregation.quarantine import quarantine as quarantine
from hansa.aggregation.robust.preaggregation.screening import Screen as Screen
from hansa.aggregation.robust.preaggregation.screening import screen as screen
from hansa.aggregation.robust.preaggregation.worker_momentum import WorkerMomentum as WorkerMomentum
from hansa.aggregation.robust.preaggregation.worker_momentum import worker_momentum as worker_momentum
from hansa.aggregation.robust.round_context import RuleContext as RuleContext
from hansa.aggregation.robust.rule import Combined as Combined
from hansa.aggregation.robust.rule import Rule as Rule
from hansa.aggregation.robust.rule import Tolerant as Tolerant
from hansa.aggregation.robust.rules.bulyan import Bulyan as Bulyan
from hansa.aggregation.robust.rules.bulyan import bulyan as bulyan
from hansa.aggregation.robust.rules.caf import CAF as CAF
from hansa.aggregation.robust.rules.caf import caf as caf
from hansa.aggregation.robust.rules.centered_clipping import CenteredClip as CenteredClip
from hansa.aggregation.robust.rules.centered_clipping import centered_clip as centered_clip
from hansa.aggregation.robust.rules.dnc import DnC as DnC
from hansa.aggregation.robust.rules.dnc import dnc as dnc
from hansa.aggregation.robust.rules.fedmgda import FedMGDA as FedMGDA
from hansa.aggregation.robust.rules.fedmgda import fed_mgda as fed_mgda
from hansa.aggregation.robust.rules.flame import Flame as Flame
from hansa.aggregation.robust.rules.flame import flame as flame
from hansa.aggregation.robust.rules.fltrust import FLTrust as FLTrust
from hansa.aggregation.robust.rules.fltrust import fltrust as fltrust
from hansa.aggregation.robust.rules.foolsgold import FoolsGold as FoolsGold
from hansa.aggregation.robust.rules.foolsgold import foolsgold as foolsgold
from hansa.aggregation.robust.rules.geometric_median import GeometricMedian as GeometricMedian
from hansa.aggregation.robust.rules.geometric_median import geometric_median as geometric_median
from hansa.aggregation.robust.rules.krum import Krum as Krum
from hansa.aggregation.robust.rules.krum import MultiKrum as MultiKrum
from hansa.aggregation.robust.rules.krum import krum as krum
from hansa.aggregation.robust.rules.krum import multi_krum as multi_krum
from hansa.aggregation.robust.rules.mda import MDA as MDA
from hansa.aggregation.robust.rules.mda import mda as mda
from hansa.aggregation.robust.rules.meamed import Meamed as Meamed
from hansa.aggregation.robust.rules.meamed import meamed as meamed
from hansa.aggregation.robust.rules.median_trimmed_mean import Median as Median
from hansa.aggregation.robust.rules.median_trimmed_mean import TrimmedMean as TrimmedMean
from hansa.aggregation.robust.rules.median_trimmed_mean import median as median
from hansa.aggregation.robust.rules.median_trimmed_mean import trimmed_mean as trimmed_mean
from hansa.aggregation.robust.rules.norm_bounding import NormBound as NormBound
from hansa.aggregation.robust.rules.norm_bounding import norm_bound as norm_bound
from hansa.aggregation.robust.vectors import Vectors as Vectors

# Names of 0.2.0
fl_trust = fltrust

# Names of 0.3.0
Comparison = RuleContext
