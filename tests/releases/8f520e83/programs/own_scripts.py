"""Training scripts that use hansa.client, installed or attached to the plan as a bundle."""

import hansa as hs

for plan, weight in (("script/plan.toml", 3.0), ("script/flare.toml", 3.0), ("bundle/plan.toml", 2.0)):
    run = hs.simulate(plan).raise_if_failed()
    assert run.params["w"].tolist() == [weight], (plan, run.params["w"])
