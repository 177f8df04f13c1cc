from hansa.aggregation.dp.record_level import RecordLevelDP as RecordLevelDP
from hansa.analytics.analysis import Analysis as Analysis
from hansa.analytics.answer import Answer as Answer
from hansa.analytics.attrition import Attrition as Attrition
from hansa.analytics.clusters.gaussian_mixture import GaussianMixture as GaussianMixture
from hansa.analytics.clusters.kmeans import KMeans as KMeans
from hansa.analytics.compound.groups import PerSite as PerSite
from hansa.analytics.descriptive.contingency import Contingency as Contingency
from hansa.analytics.descriptive.counts import Histogram as Histogram
from hansa.analytics.descriptive.data_quality import DataQuality as DataQuality
from hansa.analytics.descriptive.data_quality import Drift as Drift
from hansa.analytics.descriptive.moments import Correlation as Correlation
from hansa.analytics.descriptive.moments import PrincipalComponents as PrincipalComponents
from hansa.analytics.descriptive.moments import Statistics as Statistics
from hansa.analytics.descriptive.quantiles import Quantiles as Quantiles
from hansa.analytics.inference.balance import Balance as Balance
from hansa.analytics.inference.cox import Cox as Cox
from hansa.analytics.inference.regression import Regression as Regression
from hansa.analytics.inference.survival import Survival as Survival
from hansa.analytics.inference.t_test_anova import GroupComparison as GroupComparison
from hansa.analytics.multilevel.meta_analysis import MetaAnalysis as MetaAnalysis
from hansa.analytics.multilevel.mixed_model import MixedModel as MixedModel
from hansa.analytics.performance.query import Performance as Performance
from hansa.analytics.query import Query as Query
from hansa.analytics.row_selection import RowFilter as RowFilter
from hansa.analytics.row_selection import RowSelection as RowSelection
from hansa.analytics.sketches.ddsketch import QuantileSketch as QuantileSketch
from hansa.analytics.sketches.distinct_values import DistinctValues as DistinctValues
from hansa.analytics.sketches.frequency_sketch import FrequencySketch as FrequencySketch
from hansa.analytics.sketches.heavy_hitters import HeavyHitters as HeavyHitters
from hansa.analytics.studies.predictions import ModelVariable as ModelVariable
from hansa.analytics.studies.study import Study as Study
from hansa.analytics.studies.validation import Validation as Validation
from hansa.analytics.table import Table as Table
from hansa.analytics.table_one.query import TableOne as TableOne
from hansa.core.query_facts.record import QueryFacts as QueryFacts
from hansa.presentation.accounting import Accounting as Accounting

# Names of 0.3.0
Comparison = GroupComparison
FrequentValues = HeavyHitters
Quality = DataQuality
RowNoise = RecordLevelDP
