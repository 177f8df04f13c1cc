from hansa.core.privacy.events import Correlated as Correlated
from hansa.core.privacy.events import Correlation as Correlation
from hansa.core.privacy.events import DiscreteGaussianEvent as DiscreteGaussianEvent
from hansa.core.privacy.events import DPSGDEvent as DPSGDEvent
from hansa.core.privacy.events import Event as Event
from hansa.core.privacy.events import GaussianEvent as GaussianEvent
from hansa.core.privacy.events import Laplace as Laplace
from hansa.core.privacy.events import LocalDPEvent as LocalDPEvent
from hansa.core.privacy.events import Mechanism as Mechanism
from hansa.core.privacy.events import PoissonSampled as PoissonSampled
from hansa.core.privacy.events import PureDPEvent as PureDPEvent
from hansa.core.privacy.events import SampledWithoutReplacement as SampledWithoutReplacement
from hansa.core.privacy.events import SelfComposed as SelfComposed
from hansa.core.privacy.events import SkellamEvent as SkellamEvent
from hansa.privacy.accountant import Guarantee as Guarantee
from hansa.privacy.accountant import account as account
from hansa.privacy.budget import PrivacyBudget as PrivacyBudget
from hansa.privacy.budget import spent as spent
from hansa.privacy.calibration import noise_multiplier as noise_multiplier
from hansa.privacy.dp_ftrl import BLT as BLT
from hansa.privacy.dp_ftrl import Banded as Banded
from hansa.privacy.dp_ftrl import Tree as Tree
from hansa.privacy.empirical_epsilon import AuditResult as AuditResult
from hansa.privacy.empirical_epsilon import audit_mechanism as audit_mechanism
from hansa.privacy.empirical_epsilon import one_run_bound as one_run_bound
from hansa.privacy.empirical_epsilon import two_sample_bound as two_sample_bound

# Names of 0.2.0
Drawn = SampledWithoutReplacement
Repeated = SelfComposed
Buffered = BLT

# Names of 0.3.0
DiscreteGaussian = DiscreteGaussianEvent
Finding = AuditResult
Gaussian = GaussianEvent
Local = LocalDPEvent
NoisySteps = DPSGDEvent
Privacy = PrivacyBudget
Pure = PureDPEvent
Skellam = SkellamEvent
