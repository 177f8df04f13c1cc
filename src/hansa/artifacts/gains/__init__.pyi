from hansa.artifacts.gains.estimate import Gain as Gain
from hansa.artifacts.gains.party_scores import PartyScores as PartyScores
from hansa.artifacts.gains.result import Gains as Gains
from hansa.artifacts.gains.stored import read_gains as read_gains
