"""Federated matrix factorization: all users train the films' parameters, and each user's own stay on its device.

The model predicts the rating that user u gives film i as

    MEAN_RATING + b_i + <p_u, (1, f_i, q_i)>

The film's bias b_i and its factors q_i are trained together, and its features f_i are public. The user's vector p_u
holds a bias, a taste for each feature, and the user's factors. In each round, a user solves a ridge regression for p_u,
and sends the negative gradient of its squared error with respect to b and q.

Source: Ammad-ud-din et al., "Federated Collaborative Filtering for Privacy-Preserving Personalized Recommendation
System", 2019. The paper has implicit feedback, no biases or features, and Adam on the server. Here the ratings are
explicit, and the server uses Adagrad.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace

import numpy as np
import numpy.typing as npt

import hansa as hs
from hansa.algorithms import (
    PARTIAL_TRAINING,
    Algorithm,
    Capabilities,
    Examples,
    Key,
    Learner,
    LocalWork,
    Params,
    Pass,
    Requirements,
    Synchronous,
    Tensor,
    Update,
)

Array = npt.NDArray[np.float64]

MEAN_RATING = 3.5
FILM_TENSORS = frozenset({"films"})
USER_TENSORS = frozenset({"user"})

# The columns of an example's x.
FILM_COLUMN = 0
WEIGHT_COLUMN = 1
FIRST_FEATURE_COLUMN = 2


def get_film_numbers(data: Examples) -> npt.NDArray[np.intp]:
    return data.x[:, FILM_COLUMN].astype(np.intp)


def make_design(films: Array, data: Examples) -> Array:
    """Return the row (1, f_i, q_i) for the film of each example."""
    features = data.x[:, FIRST_FEATURE_COLUMN:]
    film_factors = films[get_film_numbers(data), 1:]
    return np.column_stack([np.ones(len(data)), features, film_factors])


def compute_errors(films: Array, user: Array, data: Examples) -> Array:
    """Return each of a user's ratings minus its prediction."""
    film_biases = films[get_film_numbers(data), 0]
    predictions = MEAN_RATING + film_biases + make_design(films, data) @ user
    errors: Array = data.y - predictions
    return errors


@dataclass(frozen=True)
class Factorization:
    """The learner. Its tensor ``films`` has the row (b_i, q_i) for each film, and its tensor ``user`` is p_u.

    Args:
        films: the number of films in the catalogue.
        factors: the length of q_i.
        user_penalty: the L2 penalty on a user's tastes and factors.
        bias_penalty: the L2 penalty on a user's bias.
        film_decay: the weight decay on the rows of the films that a user has rated.
    """

    films: int
    factors: int = 4
    user_penalty: float = 15.0
    bias_penalty: float = 2.0
    film_decay: float = 0.1

    def capabilities(self) -> Capabilities:
        """Declare that ``fit`` can train some tensors only, and start from an earlier pass."""
        return Capabilities(features=PARTIAL_TRAINING)

    def init(self, rng: Key, example: Examples) -> Params:
        """Return the initial model. The films' factors are random, because their gradient at zero is zero."""
        film_biases = np.zeros(self.films)
        film_factors = rng.generator().normal(scale=0.05, size=(self.films, self.factors))

        n_features = example.x.shape[1] - FIRST_FEATURE_COLUMN
        user = np.zeros(1 + n_features + self.factors)

        return Params.of({"films": np.column_stack([film_biases, film_factors]), "user": user})

    def fit(self, params: Params, data: Examples, work: LocalWork, rng: Key) -> Update:
        """Return the change of the user's vector or of the films' rows, whichever ``work`` asks for."""
        if work.initial_params is not None:
            params = params.replaced(work.initial_params)

        # An update is one flat vector, and the views give access to its tensors by name.
        delta = np.zeros_like(params.flat)
        changes = params.layout.views(delta)

        if work.trainable == USER_TENSORS:
            changes["user"][:] = self.solve_user(params["films"], data) - params["user"]
        else:
            film_steps = self._compute_film_steps(params["films"], params["user"], data)
            np.add.at(changes["films"], get_film_numbers(data), film_steps)

        scalars = {"loss": self.evaluate(params, data)["loss"], "steps": 1.0}
        return Update(Tensor(delta), len(data), scalars)

    def evaluate(self, params: Params, data: Examples) -> Mapping[str, float]:
        """Return the mean squared error."""
        errors = compute_errors(params["films"], params["user"], data)
        return {"loss": float(np.mean(errors**2))}

    def solve_user(self, films: Array, data: Examples) -> Array:
        """Return the user's vector that fits its ratings best for these films, by weighted ridge regression."""
        design = make_design(films, data)
        weighted_design = design * data.x[:, [WEIGHT_COLUMN]]
        targets = data.y - MEAN_RATING - films[get_film_numbers(data), 0]

        penalties = np.full(design.shape[1], self.user_penalty)
        penalties[0] = self.bias_penalty

        normal_matrix = weighted_design.T @ design + np.diag(penalties)
        user: Array = np.linalg.solve(normal_matrix, weighted_design.T @ targets)
        return user

    def differentiate_by_film(self, user: Array) -> Array:
        """Return the derivative of a prediction with respect to the film's row: 1, and the user's factors."""
        user_factors = user[len(user) - self.factors :]
        return np.concatenate([[1.0], user_factors])

    def _compute_film_steps(self, films: Array, user: Array, data: Examples) -> Array:
        """Return the negative gradient for the row of each rated film."""
        errors = compute_errors(films, user, data)
        decay = self.film_decay * films[get_film_numbers(data)]
        return np.outer(errors, self.differentiate_by_film(user)) - decay


@dataclass(frozen=True, kw_only=True)
class PrivateFactors(Synchronous):
    """The protocol: a user solves for its own vector, and then sends the films' gradient. The server applies Adagrad.

    Args:
        server_learning_rate, tau: as in FedAdagrad, which gives rarely rated films larger steps.
    """

    server_learning_rate: float = 0.2
    tau: float = 0.02

    def requirements(self) -> Requirements:
        """Ask for a learner that can train some tensors only."""
        return Requirements(features=PARTIAL_TRAINING)

    def algorithm(self, learner: Learner) -> Algorithm:
        """Return FedAdagrad's hooks for the server, with two local passes for each client."""
        user_work = LocalWork(trainable=USER_TENSORS)
        solve_user = Pass(user_work, sends=False)
        step_films = Pass(LocalWork(trainable=FILM_TENSORS), follows=True)

        fedadagrad = hs.FedAdagrad(
            rounds=self.rounds,
            cohort=self.cohort,
            server_learning_rate=self.server_learning_rate,
            tau=self.tau,
        )
        return replace(
            fedadagrad.algorithm(learner),
            passes=lambda _: [solve_user, step_films],
            personal_layers=lambda _: USER_TENSORS,  # they stay on the client
            tune=lambda _: user_work,  # what a client does before it evaluates
        )
