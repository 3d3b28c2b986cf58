"""How long a step may stand still."""

from geo_diloco.learner.distributed.stalls import FIRST_STALL_S, RECENT_STEPS, STALL_S, StallLimit


def test_the_limit_follows_the_slowest_recent_step():
    limit = StallLimit()
    limit.note_stall(400)
    limit.note_stall(0)
    assert limit.seconds == FIRST_STALL_S
    for _ in range(RECENT_STEPS):
        limit.end_step()
        assert limit.seconds == 1200
    limit.end_step()
    limit.note_stall(STALL_S + 1)
    assert limit.seconds == STALL_S
