from hansa.data import skew as skew
from hansa.data.codebook import CodebookEntry as CodebookEntry
from hansa.data.codebook import codebook_of as codebook_of
from hansa.data.dataset import Assignment as Assignment
from hansa.data.dataset import Dataset as Dataset
from hansa.data.dataset import Partitioner as Partitioner
from hansa.data.dataset import arrays as arrays
from hansa.data.federated import FederatedData as FederatedData
from hansa.data.generated import from_function as from_function
from hansa.data.local_data import local as local
from hansa.data.memory_mapped import Stored as Stored
from hansa.data.memory_mapped import write as write
from hansa.data.neighbours import split_for_unit as split_for_unit
from hansa.data.partitioners import IID as IID
from hansa.data.partitioners import PARTITIONERS as PARTITIONERS
from hansa.data.partitioners import ByColumn as ByColumn
from hansa.data.partitioners import Dirichlet as Dirichlet
from hansa.data.partitioners import FeatureSkew as FeatureSkew
from hansa.data.partitioners import LabelLimited as LabelLimited
from hansa.data.partitioners import QuantitySkew as QuantitySkew
from hansa.data.partitioners import Shards as Shards
from hansa.data.population import from_parties as from_parties
from hansa.data.preprocessor import Preprocessor as Preprocessor
from hansa.data.skew import SkewReport as SkewReport
from hansa.data.sources import SOURCES as SOURCES
from hansa.data.sources import load as load
from hansa.data.vertical import Columns as Columns

# Names of 0.3.0
Code = CodebookEntry
