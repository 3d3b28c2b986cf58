"""Reading the stacks of running threads."""

import threading
from concurrent.futures import ThreadPoolExecutor

from geo_diloco.learner.distributed.stacks import thread_stacks

DEPTH = 300


def test_another_threads_calls_are_listed_from_the_innermost():
    is_deep = threading.Event()
    may_return = threading.Event()

    def descend(depth):
        if depth:
            return descend(depth - 1)
        is_deep.set()
        return may_return.wait()

    with ThreadPoolExecutor(1) as pool:
        thread = pool.submit(threading.get_ident).result()
        pool.submit(descend, DEPTH)
        is_deep.wait()
        try:
            calls = thread_stacks()[thread]
        finally:
            may_return.set()
    own = [call for call in calls if call.module == __name__]
    assert [(call.function, call.file) for call in own] == [("descend", __file__)] * (DEPTH + 1)
    assert own[0].line > own[-1].line
