"""When the retry limit of a run on Ray gives up. An attempt without `finish` is a death."""

from demo_t2v.inference.backends.ray_retries import RetryLimit

LOAD = None


def succeed(limit, actor, batch):
    assert limit.start(actor, batch)
    limit.finish(actor, batch)


def test_a_batch_may_kill_four_actors():
    limit, allowed = RetryLimit(), []
    for actor in "ababa":
        succeed(limit, actor, LOAD)
        allowed.append(limit.start(actor, 0))
    assert allowed == [True, True, True, True, False]


def test_a_finished_batch_resets_the_count_of_another():
    limit = RetryLimit()
    for batch in range(1, 2990):
        assert all(limit.start("a", 0) for _ in range(4))
        succeed(limit, "b", batch)


def test_many_actors_may_die_at_once():
    limit = RetryLimit()
    for _ in range(4):
        assert all(limit.start(str(number), number) for number in range(100))
        assert all(limit.start(str(number), LOAD) for number in range(100))


def test_every_actor_must_die_four_times_while_loading():
    limit = RetryLimit()
    assert all(limit.start("slow", LOAD) for _ in range(4))
    assert all(limit.start("fast", LOAD) for _ in range(100))
    assert not limit.start("slow", LOAD)
    assert not limit.start("fast", LOAD)


def test_a_dying_actor_ends_the_run_only_once_the_others_stay_idle():
    limit = RetryLimit()
    for work in (LOAD, 0, 1):
        assert limit.start("healthy", work)
        assert all(limit.start("dying", LOAD) for _ in range(100))
        limit.finish("healthy", work)
        assert limit.start("dying", LOAD)  # the healthy actor may be about to get a batch
    assert [limit.start("dying", LOAD) for _ in range(4)] == [True, True, True, False]
