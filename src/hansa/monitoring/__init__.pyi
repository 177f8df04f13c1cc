from hansa.artifacts.records import RoundRecord as RoundRecord
from hansa.artifacts.records import RunEnd as RunEnd
from hansa.artifacts.records import RunInfo as RunInfo
from hansa.artifacts.records import Status as Status
from hansa.artifacts.records import Tracker as Tracker
from hansa.artifacts.saved_run import SavedRun as SavedRun
from hansa.monitoring.run_folder import RunFolder as RunFolder
