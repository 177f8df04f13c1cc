"""Decentralized learning: peers train with their neighbours over a topology, without a server."""

from hansa.decentralized.choco import Choco as Choco
from hansa.decentralized.choco import CodedModel as CodedModel
from hansa.decentralized.d2 import D2 as D2
from hansa.decentralized.d_psgd import DecentralizedSGD as DecentralizedSGD
from hansa.decentralized.d_psgd import PeerModel as PeerModel
from hansa.decentralized.exact_diffusion import CorrectedModel as CorrectedModel
from hansa.decentralized.exact_diffusion import ExactDiffusion as ExactDiffusion
from hansa.decentralized.gosgd import GoSGD as GoSGD
from hansa.decentralized.gosgd import RoundsMade as RoundsMade
from hansa.decentralized.gradient_tracking import GradientTracking as GradientTracking
from hansa.decentralized.gradient_tracking import TrackedModel as TrackedModel
from hansa.decentralized.mixing import RoundGraph as Meeting
from hansa.decentralized.mixing import consensus_error as agreement
from hansa.decentralized.mixing import mixing_matrix as mixing_matrix
from hansa.decentralized.mixing import spectral_gap as spectral_gap
from hansa.decentralized.push_sum import PushSum as PushSum
from hansa.decentralized.push_sum import RunningSum as RunningSum
from hansa.decentralized.push_sum import SumTaken as SumTaken
from hansa.decentralized.rounds import Gossip as Gossip
from hansa.decentralized.rounds import PeerState as PeerState
from hansa.decentralized.topology import Complete as Complete
from hansa.decentralized.topology import ErdosRenyi as ErdosRenyi
from hansa.decentralized.topology import Exponential as Exponential
from hansa.decentralized.topology import Graph as Graph
from hansa.decentralized.topology import Grid as Grid
from hansa.decentralized.topology import Hypercube as Hypercube
from hansa.decentralized.topology import MixedRadix as MixedRadix
from hansa.decentralized.topology import RandomPairs as RandomPairs
from hansa.decentralized.topology import RandomTargets as RandomTargets
from hansa.decentralized.topology import Ring as Ring
from hansa.decentralized.topology import SmallWorld as SmallWorld
from hansa.decentralized.topology import Star as Star
from hansa.decentralized.topology import Topology as Topology
from hansa.decentralized.topology import Torus as Torus
from hansa.decentralized.topology import connected as connected

__all__ = [
    "D2",
    "Choco",
    "CodedModel",
    "Complete",
    "CorrectedModel",
    "DecentralizedSGD",
    "ErdosRenyi",
    "ExactDiffusion",
    "Exponential",
    "GoSGD",
    "Gossip",
    "GradientTracking",
    "Graph",
    "Grid",
    "Hypercube",
    "Meeting",
    "MixedRadix",
    "PeerModel",
    "PeerState",
    "PushSum",
    "RandomPairs",
    "RandomTargets",
    "Ring",
    "RoundsMade",
    "RunningSum",
    "SmallWorld",
    "Star",
    "SumTaken",
    "Topology",
    "Torus",
    "TrackedModel",
    "agreement",
    "connected",
    "mixing_matrix",
    "spectral_gap",
]
