"""Reading the stacks of running threads."""

import gc
import threading
import traceback
from concurrent.futures import ThreadPoolExecutor

from geo_diloco.learner.distributed.stacks import thread_stacks

DEPTH = 300


def test_no_collection_runs_while_another_threads_stack_is_read(monkeypatch):
    is_deep = threading.Event()
    may_return = threading.Event()
    walk_stack = traceback.walk_stack
    collections = []
    during_walks = []

    def descend(depth):
        if depth:
            return descend(depth - 1)
        is_deep.set()
        return may_return.wait()

    def counted_walk(top):
        before = len(collections)
        yield from walk_stack(top)
        during_walks.extend(collections[before:])

    def note(phase, _):
        collections.append(phase)

    monkeypatch.setattr(traceback, "walk_stack", counted_walk)
    thresholds = gc.get_threshold()
    was_enabled = gc.isenabled()
    with ThreadPoolExecutor(1) as pool:
        thread = pool.submit(threading.get_ident).result()
        pool.submit(descend, DEPTH)
        is_deep.wait()
        gc.callbacks.append(note)
        gc.set_threshold(DEPTH // 10)
        gc.enable()
        try:
            calls = thread_stacks()[thread]
            assert gc.isenabled()
        finally:
            may_return.set()
            gc.callbacks.remove(note)
            gc.set_threshold(*thresholds)
            if not was_enabled:
                gc.disable()
    assert not during_walks
    own = [call for call in calls if call.module == __name__]
    assert [(call.function, call.file) for call in own] == [("descend", __file__)] * (DEPTH + 1)
    assert own[0].line > own[-1].line


def test_a_collector_that_was_off_stays_off():
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        assert threading.get_ident() in thread_stacks()
        assert not gc.isenabled()
    finally:
        if was_enabled:
            gc.enable()
