"""One site's history of rows, without a node around it."""

import tempfile
from pathlib import Path

from msgspec.structs import replace

import hansa as hs
from hansa.analytics import Analysis
from hansa.core.examples import Examples, Shard
from hansa.core.study import select_cohort
from hansa.deployment.guard.ledger.row_history import RowHistory
from hansa.deployment.store import Database, NodeRunTable
from hansa.deployment.store.tables.node_runs import DataReview
from hansa.deployment.wire.packets import Offer
from hansa.deployment.wire.row_sketches import SketchRequest
from hansa.deployment.worker.description import describe
from hansa.deployment.worker.review.sketching import sketch_plan


class History:
    def __init__(self, frame, policy, **options):
        self.frame = frame
        self.policy = policy
        self.options = options
        self.count = 0

    def __enter__(self):
        self.folder = tempfile.TemporaryDirectory()
        self.database = Database(Path(self.folder.name) / "node.db")
        self.runs = NodeRunTable(self.database)
        return self

    def __exit__(self, *_):
        self.database.close()
        self.folder.cleanup()

    def ask(self, query, data="clinic", **study):
        """Review, approve and answer a query. Return the causes of its concerns, and set ``was_held``."""
        plan = hs.Plan(Analysis(query=query), aggregation=hs.clip(1.0) | hs.secure_sum(), **study)
        loaded = hs.data.load(self.frame, target="died", missing="keep", **self.options)
        examples = Examples(loaded.x, loaded.y)
        shard = Shard(examples, examples, table=select_cohort(plan.study, loaded.raw.get_table()))
        (sketches,) = sketch_plan(plan, shard, SketchRequest(self.policy.min_rows))

        self.count += 1
        offer = Offer(f"{self.count:016x}", 1, "", "", "", "ada", data, {"client": ("a",)}, {}, {}, 1.0)
        self.runs.add(offer, 0.0)
        self.runs.keep_described(offer.run, describe(plan.to_toml(), ()))

        rows = RowHistory(self.runs)
        review = DataReview(concerns=rows.compare(offer, self.policy, sketches))
        self.runs.keep_review(offer.run, review)
        self.was_held = rows.has_unseen(offer, self.policy)

        self.runs.keep_review(offer.run, replace(review, accepted=review.differences))
        assert not rows.has_unseen(offer, self.policy)
        rows.release(offer)
        return {concern.key.partition("/")[0] for concern in review.concerns}
