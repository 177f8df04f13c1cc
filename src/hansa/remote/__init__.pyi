from hansa.remote.connection import connect as connect
from hansa.remote.federation import Federation as Federation
from hansa.remote.job import Job as Job
from hansa.remote.run import RemoteRun as RemoteRun
