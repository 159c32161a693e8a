"""When the retry limit of a run on Ray gives up. An attempt without `finish` is a death."""

from demo_t2v.inference.backends.ray_supervision import RetryLimit

LOAD = None


def start(limit, actor, batch):
    if batch is LOAD:
        return limit.start_load(actor, "node", ["node"])
    return limit.start_batch(actor, batch)


def succeed(limit, actor, batch):
    assert start(limit, actor, batch)
    limit.finish(actor, batch)


def test_a_batch_may_kill_four_actors():
    limit, allowed = RetryLimit(), []
    for actor in "ababa":
        succeed(limit, actor, LOAD)
        allowed.append(start(limit, actor, 0))
    assert allowed == [True, True, True, True, False]


def test_a_finished_batch_resets_the_count_of_another():
    limit = RetryLimit()
    for batch in range(1, 2990):
        assert all(start(limit, "a", 0) for _ in range(4))
        succeed(limit, "b", batch)


def test_many_actors_may_die_at_once():
    limit = RetryLimit()
    for _ in range(4):
        assert all(start(limit, str(number), number) for number in range(100))
        assert all(start(limit, str(number), LOAD) for number in range(100))


def test_every_actor_must_die_four_times_while_loading():
    limit = RetryLimit()
    assert all(start(limit, "slow", LOAD) for _ in range(4))
    assert all(start(limit, "fast", LOAD) for _ in range(100))
    assert not start(limit, "slow", LOAD)
    assert not start(limit, "fast", LOAD)


def test_a_dying_actor_ends_the_run_only_once_the_others_stay_idle():
    limit = RetryLimit()
    for work in (LOAD, 0, 1):
        assert start(limit, "healthy", work)
        assert all(start(limit, "dying", LOAD) for _ in range(100))
        limit.finish("healthy", work)
        assert start(limit, "dying", LOAD)  # the healthy actor may be about to get a batch
    assert [start(limit, "dying", LOAD) for _ in range(4)] == [True, True, True, False]


def test_a_lost_node_does_not_turn_off_the_limit():
    limit = RetryLimit()
    assert limit.start_load("lost", "spot", ["spot", "broken"])
    assert all(limit.start_load("dying", "broken", ["spot", "broken"]) for _ in range(100))
    assert not limit.start_load("dying", "broken", ["broken"])


def test_an_actor_counts_again_once_it_has_a_new_node():
    limit = RetryLimit()
    assert limit.start_load("moved", "spot", ["spot", "broken"])
    assert limit.start_load("moved", "new", ["new", "broken"])
    assert all(limit.start_load("dying", "broken", ["new", "broken"]) for _ in range(100))
