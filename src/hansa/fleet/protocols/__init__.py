"""Cross-device FL on a fleet of anonymous devices, with secure aggregation and DP by default.

A fleet protocol has four roles, each in a module of its own:

==========  ==============================================================================================
server      opens each round and unmasks its sum (:mod:`.rounds`). It trains (:mod:`.training`), or computes
            statistics (:mod:`.analytics`)
helper      writes the task, accepts each report once, and releases the masks' sum with noise (:mod:`.helper`)
gateway     hands out the task, and adds the masked reports that the helper accepts (:mod:`.gateway`)
device      computes one report. Only a simulation runs this role (:mod:`.simulated_devices`); real devices run
            an SDK, and reach a gateway over HTTP
==========  ==============================================================================================
"""
