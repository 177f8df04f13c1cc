"""Boosting in which the sites propose the trees, so that the server never gets the histogram of a tree's node.

Histograms of small nodes show single people, and there is one sum of them for each level of each tree. Here a round is one
sum, and each of its totals covers at least :data:`MIN_PEOPLE` people:

1. The first rounds fit a smooth additive model (:mod:`hansa.learners.boosting.additive`) from each column's
   gradients, which are summed in a few wide *bands* (:mod:`hansa.learners.boosting.bands`).
2. In each later round, a few sites grow a tree on their own rows, and send only its splits. In the next round, all sites
   add up their gradients in its leaves, from which the server computes the leaves' values
   (:mod:`hansa.learners.boosting.leaf_shrinkage`).
3. A site's tree cannot see what differs between the sites. The sum therefore still has the bands, from which the server
   adds a small correction for the columns that fit worst.
4. The sum also has the loss on the held-out rows. Once that no longer falls, the server removes the later trees and stops.

That rule concerns single totals, and trusts the server to form the groups. The groups overlap, so somebody who knows
nearly everyone's features may still solve their totals for the outcomes.

:mod:`.rounds` is the server's side, :mod:`.site` that of a site, and :mod:`.messages` has what they exchange.

Sources: Friedman, "Greedy function approximation: A gradient boosting machine", Annals of Statistics 29(5), 2001; Li, Wen
and He, "Practical federated gradient boosting decision trees", AAAI 2020, in which parties also take turns to grow a tree.
There, a party weights its rows by the gradients of similar rows elsewhere, and computes the leaf values itself.
"""

from typing import Final

MIN_PEOPLE: Final = 10
"""The fewest people behind a total that involves an outcome, unless a node's ``min_rows`` is larger."""
