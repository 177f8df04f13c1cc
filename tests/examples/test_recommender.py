"""Users gain from federated matrix factorization, and their updates hold what the README says."""

import numpy as np
import pytest

import hansa as hs
from examples.recommender import factorization, ratings
from hansa.aggregation import Contribution

FILMS = 12


def make_users() -> hs.data.FederatedData:
    rng = np.random.default_rng(0)
    catalogue = ratings.Catalogue({100 + film: film for film in range(FILMS)}, rng.normal(size=(FILMS, 2)))

    histories = {}
    for user in range(4):
        films = 100 + rng.choice(FILMS, size=8, replace=False)
        histories[f"user-{user}"] = np.rec.fromarrays([films, rng.uniform(1, 5, size=8)], names=["film", "rating"])
    return ratings.make_users(histories, catalogue)


def test_latest_rating_is_held_out_and_recent_ones_weigh_more(tmp_path):
    (tmp_path / "movies.csv").write_text('movieId,title,genres\n7,"Rope, The (1965)",Crime|Drama\n9,Undated,Drama\n')
    lines = [f"1,{film},{rating},{100 - rating}" for rating, film in enumerate([9, 7, 7, 7, 7], start=1)]
    (tmp_path / "ratings.csv").write_text("\n".join(["userId,movieId,rating,timestamp", *lines]))

    catalogue = ratings.read_catalogue(tmp_path / "movies.csv")
    user = ratings.make_users(ratings.read_histories(tmp_path / "ratings.csv"), catalogue).shard(0)

    assert catalogue.features.tolist() == [[1, 1, -1], [0, 1, 0]]
    assert user.train.y.tolist() == [5, 4, 3, 2]
    assert user.test.y.tolist() == [1]
    assert factorization.get_film_numbers(user.test).tolist() == [1]
    assert np.all(np.diff(user.train.x[:, factorization.WEIGHT_COLUMN]) > 0)


@pytest.mark.slow
def test_update_omits_the_users_vector_and_reveals_the_rated_films():
    data = make_users()
    protocol = factorization.PrivateFactors(rounds=1, cohort=4)
    plan = hs.Plan(protocol, factorization.Factorization(FILMS, factors=2), hs.mean("uniform"))

    run = hs.simulate(plan, data, seed=0, record=("server",))

    updates = {name: message for name, message in run.view("server").messages if isinstance(message, Contribution)}
    assert sorted(updates) == sorted(data.names)
    for index, name in enumerate(data.names):
        changes = run.params.layout.views(updates[name].delta.array)
        rated = factorization.get_film_numbers(data.shard(index).train)

        assert not changes["user"].any()
        assert run.personal(name)["user"].any()
        assert set(np.flatnonzero(changes["films"].any(axis=1))) == set(rated)


@pytest.mark.slow
def test_users_gain_behind_secure_aggregation(run_example, real_data):
    example = run_example("recommender", real_data("movielens-latest-small"))

    example.check_readme()
    (mean,) = example.read_row("user's mean")
    (local,) = example.read_row("local")
    (federated,) = example.read_row("federated")
    (pooled,) = example.read_row("pooled")
    assert pooled < local < mean
    assert local - federated > 0.8 * (local - pooled)
