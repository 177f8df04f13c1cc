from hansa.deployment.operations.doctor.diagnostic import Diagnostic as Diagnostic
from hansa.deployment.operations.doctor.home import diagnose as diagnose
from hansa.deployment.operations.doctor.loading import check_code as check_code
from hansa.deployment.operations.doctor.loading import examine_plan as examine_plan
from hansa.deployment.operations.doctor.notifications import send_test_notification as send_test_notification
from hansa.deployment.operations.doctor.run import post_mortem as post_mortem
