from hansa.driver.api import ClientUpdate as ClientUpdate
from hansa.driver.api import Driver as Driver
from hansa.driver.api import EvaluateResult as EvaluateResult
from hansa.driver.api import TrainResult as TrainResult
from hansa.driver.flower import FlowerServer as FlowerServer
from hansa.driver.protocol import Driven as Driven
