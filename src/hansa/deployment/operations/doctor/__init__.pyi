from hansa.deployment.operations.doctor.diagnostic import Diagnostic as Diagnostic
from hansa.deployment.operations.doctor.diagnostic import Verdict as Verdict
from hansa.deployment.operations.doctor.home import diagnose as diagnose
from hansa.deployment.operations.doctor.loading import check_code as check_code
from hansa.deployment.operations.doctor.loading import examine_plan as examine_plan
from hansa.deployment.operations.doctor.machine import MIN_FREE_BYTES as MIN_FREE_BYTES
from hansa.deployment.operations.doctor.machine import RECOMMENDED_FREE_BYTES as RECOMMENDED_FREE_BYTES
from hansa.deployment.operations.doctor.network import MAX_CLOCK_SKEW as MAX_CLOCK_SKEW
from hansa.deployment.operations.doctor.notifications import send_test_notification as send_test_notification
from hansa.deployment.operations.doctor.run import post_mortem as post_mortem

# Names of 0.2.0
examine = diagnose

# Names of 0.3.0
Finding = Diagnostic
