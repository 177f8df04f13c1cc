"""The table of wire features: everything that a machine of an earlier release may lack.

Machines announce one protocol version in their handshake. Only this table relates a version to what it can do, so other
code asks :meth:`Peers.support` for a feature, and never compares versions.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from enum import Enum, unique
from typing import Final, final

OLDEST_PROTOCOL: Final = 1
"""The oldest protocol version that this release speaks. It has none of the features."""
FIRST_RELEASES: Final = {2: "0.3.0", 3: "0.4.0", 4: "0.5.0", 5: "0.6.0", 6: "0.7.0"}
"""By protocol version, the release that introduces it. A version is spoken once it has a feature."""


@unique
class WireFeature(Enum):
    """A message, a layout or a rule of computation on which machines must agree.

    If a plan needs several features of one version, an error names the first in this table. Plan summaries store the
    entries' names, so do not rename one.

    Attributes:
        protocol: the first protocol version that has the feature.
        label: its name for users. ``{algorithm}`` stands for the name of the plan's federated protocol.
    """

    # What a plan can need of every machine of its run.
    CODE_BUNDLES = 2, "a code bundle"
    ANALYTICS = 2, "federated analytics"
    LABEL_PROTECTION = 2, "label protection"
    SECURE_AGGREGATION = 2, "secure aggregation"
    LORA = 2, "LoRA"
    FEATURE_BINNING = 2, "feature binning"

    FLEETS = 3, "a fleet of devices"
    DRIVERS = 3, "a driver"
    DEFINITIONS = 3, "a plan with a cohort, variables, a target or features"
    CHECKED_QUERIES = 3, "a clustering, or an exact query with min_rows above 1"
    COMPOUND_QUERIES = 3, "a query that consists of several others"
    CATEGORICAL_BINNING = 3, "the binning of information_value"
    EXACT_LOGISTIC_LOSS = 3, "vertical logistic regression"
    CORRECTED_SETTINGS = 3, "{algorithm} with these settings"
    EQUAL_CLIENT_WEIGHTS = 3, '{algorithm} without mean("uniform")'
    ALGORITHM_AWARE_STAGES = 3, "{algorithm} with this plan's clipping, compression or weights"
    HELD_OUT_DATA = 3, "a plan with held-out data"
    CALIBRATION = 3, "a plan with calibration metrics"
    PRIVATE_SCRIPTS = 3, "a script with a privacy budget"

    TEXTBOOK_PAILLIER_TREES = 4, "SecureBoost with textbook Paillier encryption"
    TRANSFER_LEARNING = 4, "transfer learning"
    LINKED_TABLES = 4, "a plan with linked tables"
    PAILLIER_SUM = 4, "encrypted_sum with Paillier encryption"
    ESTIMATED_CLIP_NORM = 4, "an estimated clip norm, which a privacy budget adds to a plan without clip"
    FLEET_OPTIONS = 4, "a fleet with verify_norms, prefix or server_noise"
    COALITIONS = 4, "training on coalitions of parties"

    SOURCE_OPTIONS = 5, "a plan whose source prepares images, texts or arrays"
    ROLE_OPTIONS = 5, "a vertical plan with modelling options other than ids and target"

    GROUPS_AS_PERSONS = 5, "a plan that splits by group"
    LABELS = 5, "a plan's labels"
    EMBEDDINGS = 5, "a plan's [embeddings]"
    RIDGE_REGRESSION = 5, "mpc_regression without ridge = 0 and infer_classes = false"
    PRIVATE_SETUP = 5, "a private plan whose [codebook] does not list every column"
    NOISED_EVALUATION = 5, "a privacy budget whose evaluation_share is not 0"
    CHECKPOINTS = 5, "a plan with pinned [checkpoints]"
    COMPARED_RELEASES = 5, 'a fleet with release = "if_not_worse"'
    QUERY_CRITERIA = 5, "a query with where"
    TIGHT_NOISE = 5, "record-level DP without tight_noise = false"

    PROPOSED_TREES = 6, "boosting without propose_trees = false"
    SPLIT_KEYS = 6, 'a plan without split_key = "none"'
    POSITIVE_CLASS = 6, "a plan with positive_class"
    DECLARED_DATES = 6, "a plan with [preparation] dates"
    REFIT = 6, "a split by time without refit = false"
    LARGER_MODELS = 6, "early stopping without prefer_larger = false"
    SEVERAL_TARGETS = 6, "a plan with targets"
    PENALTY_CHOICE = 6, "a learner with several values of l2"
    MODEL_COMPARISON = 6, "comparing two finished models"
    WHOLE_EMBEDDINGS = 6, "a plan with [embeddings] and without embed_whole = false"

    # What a run uses if all of its machines have it, and otherwise does without.
    PLAN_IN_ENVELOPES = 2, "the plan's digest in encrypted envelopes"
    LAYER_GROUPS = 2, "layer groups"
    EXTENDED_QUERY_SUMS = 3, "row accounting and output checks in the sums of a query"
    SUMS_WITHOUT_RECOVERY = 3, "a query's secure sums without recovery from dropouts"
    POOLED_HAZARDS_TEST = 3, "the test of proportional hazards on pooled risk sets"

    SESSION_KEYS = 4, "reusing the keys of secure sums"
    ENCODED_BUFFERS = 4, "a model's encoded buffers"
    SUMMED_METRICS = 4, "secure sums of metrics"
    CHECKER_EXCHANGES = 4, "the further exchanges of the output checker"
    ROLL_CALL = 4, "counting the sites that contribute to a query"
    OMITTED_VARIABLES = 4, "continuing a query without a variable that singles out a few people"
    LEVERAGE_CHECKS = 4, "the check of leverage"
    FOOTPRINTS = 4, "comparing the rows behind the sums of a run"
    MODEL_CELLS = 4, "the check for small counts that a model implies"
    HIDDEN_SITE_TERMS = 4, "adjusting a model for site without showing the sites"
    CURVE_POINTS = 4, "thinning all series of a survival curve together"
    MERGED_CATEGORIES = 4, "merging the rare categories of a contingency table"
    FRACTIONAL_WEIGHTS = 4, "an exact test of a weighted contingency table"
    TABLE_ONE_COUNTS = 4, "the counts of missing values, people and related variables in a Table 1"
    REPEATED_PEOPLE = 4, "accounting for people with several rows"
    RELEVANT_LABELS = 4, "checking only the labels that a query reads"
    HAZARDS_TEST_RESIDUALS = 4, "the test of proportional hazards with strata by site or robust errors"
    FRACTIONS_AT_RISK = 4, "counting a row for a part of a Cox model's merged interval"
    WORD_SUMS = 4, "the compact secure sums of a compound query"

    IMPLIED_COUNTS_FLAG = 5, "leaving out the check of implied counts"
    SMALL_SITE_SUMS = 5, "the rows of small sites in a secure sum"
    EXCLUDED_PEOPLE = 5, "fitting a model without the few people whom it would single out"

    LEVEL_COUNTS = 5, "the people and events per level of a model"
    FULL_CURVES = 5, "a survival curve between its reported times"

    SITE_COVARIATES = 5, "omitting a covariate that one site of a meta-analysis lacks"

    SCORE_TOTALS = 5, "the pooled evaluation of scores"
    PSI_PROGRESS = 5, "reporting the progress of a long PSI"
    ROUND_STATUS = 5, "reporting why a fleet's round stays open"
    GUEST_TRAINS_ALONE = 5, "valuing hosts without a joint training of the empty coalition"

    RUN_PROTOCOL = 6, "telling a node the protocol version of its run"
    TYPED_EVALUATIONS = 6, "a site's evaluation as a typed message"
    WITHIN_SITES = 6, "the score within sites"
    BANDS = 6, "a regression with bands"
    REPEATED_IDS = 6, 'a plan without duplicates = "refuse"'
    ROLE_FEATURES = 6, "a vertical plan whose sources list their features"
    SERVICE_PERIOD = 6, "a prediction service with days"

    # What a hub and one node or client need of each other.
    PACKET_BATCHES = 2, "batches of packets"
    CATALOGUE = 2, "the data catalogue"
    CONSOLE_REQUESTS = 2, "the console's requests"
    COLUMN_SPELLING = 2, "the spelling of a table's columns"
    ABSENCES = 2, "notices of absent parties"
    LINEAGE = 2, "the lineage of a model"
    STANDBY = 2, "nodes on standby"

    REASON_CODES = 3, "codes for reasons"
    LEDGER_HISTORY = 3, "the list of a node's earlier runs"
    HELD_RESULTS = 3, "holding a result for its release"
    CATALOGUE_SHARING = 3, "the sharing of catalogue entries"
    CHANGED_PARTIES = 3, "resuming with other parties"
    MODEL_FILES_ON_NODES = 3, "a model file for a server on a node"
    RUN_SCHEMAS = 3, "a run's common schema"
    PLAN_REQUIREMENTS = 3, "a policy's requirements of every plan"
    HEALTH_REPORTS = 3, "the nodes' health"

    CONFIRMED_PEERS = 4, "telling a node what its peers support"
    QUERY_SLOTS = 4, "separate run slots for queries"
    STILL_COMPUTING = 4, "notices that a party is still computing"
    QUORUM_REQUIREMENTS = 4, "a policy's minimum quorum"
    RELEASED_LOGS = 4, "passing on a log"
    FLEET_RELEASES = 4, "releasing a model to a fleet"

    PAUSES = 5, "pausing a run for a site that is offline"
    SCHEME_REQUIREMENTS = 5, "a policy's rule on Okamoto-Uchiyama encryption"

    USER_RENEWAL = 5, "renewing the certificate of a submitter or an observer"
    ROUND_RELEASES = 5, "releasing a file or a chosen round's model to a fleet"
    ROUND_TRACES = 5, "a node's traces by round"

    TRUTH_WORDS = 5, "matching Russian and Chinese truth words"

    MODEL_EVALUATION = 5, "evaluating a finished model"

    SITE_FEATURES = 5, "the check for a feature that names a site"

    ADAPTIVE_BINS = 5, "bins that follow the number of rows"
    POOLED_SCORES = 5, "pooling the scores of any learner"

    def __init__(self, protocol: int, label: str) -> None:
        self.protocol = protocol
        self.label = label

    @property
    def release(self) -> str:
        """The first release of Hansa that has the feature."""
        return FIRST_RELEASES[self.protocol]


def find_min_protocol(features: Iterable[WireFeature]) -> int:
    """Return the oldest protocol version that has all of these features."""
    return max((feature.protocol for feature in features), default=OLDEST_PROTOCOL)


NEWEST_PROTOCOL: Final = find_min_protocol(WireFeature)
"""The protocol version that this release announces."""


@final
@dataclass(frozen=True)
class Peers:
    """What some other machines are all known to support. By default they run this release.

    >>> Peers(protocol=3).support(WireFeature.DRIVERS), Peers(protocol=3).support(WireFeature.ROLL_CALL)
    (True, False)

    Args:
        protocol: the newest protocol version that all of them are known to speak.
        unconfirmed: the features of that version on which this machine must nevertheless not rely.
    """

    protocol: int = NEWEST_PROTOCOL
    unconfirmed: frozenset[WireFeature] = frozenset()

    def support(self, feature: WireFeature) -> bool:
        """Return whether every one of the machines has a feature."""
        return feature.protocol <= self.protocol and feature not in self.unconfirmed


UNKNOWN_PEERS: Final = Peers(OLDEST_PROTOCOL)
"""Machines whose versions are not known, so that no feature can be relied on."""
