from hansa.learners.numpy.models import MLP as MLP
from hansa.learners.numpy.models import Linear as Linear
from hansa.learners.numpy.models import Softmax as Softmax
