"""Data-parallel replicas simulated by threads, which exchange pickled values as real ranks do."""

import pickle
import threading
from concurrent.futures import ThreadPoolExecutor


class ThreadPeers:
    """One replica's connection to the others."""

    def __init__(self, index, board, barrier):
        self.index = index
        self.count = len(board)
        self.barrier = barrier
        self.bytes_gathered = 0
        self._board = board

    def gather(self, value):
        values = self._all_gather(value)
        self.bytes_gathered += len(pickle.dumps(value))
        return values

    def exchange(self, outgoing):
        sent = enumerate(self._all_gather(dict(outgoing)))
        return {sender: values[self.index] for sender, values in sent if self.index in values}

    def _all_gather(self, value):
        self._board[self.index] = pickle.dumps(value)
        self.barrier.wait()
        values = [pickle.loads(posted) for posted in self._board]
        self.barrier.wait()
        return values


def start_replicas(count, function):
    """Run `function(peers)` on each replica, and return the finished futures.

    A replica that the others leave waiting fails with `BrokenBarrierError`.
    """
    board = [None] * count
    barrier = threading.Barrier(count, timeout=20)
    with ThreadPoolExecutor(count) as threads:
        return [threads.submit(function, ThreadPeers(i, board, barrier)) for i in range(count)]


def on_replicas(count, function):
    """Return each replica's result of `function(peers)`."""
    futures = start_replicas(count, function)
    for future in futures:
        if not isinstance(future.exception(), threading.BrokenBarrierError):
            future.result()  # Report the cause rather than its effect on the others.
    return [future.result() for future in futures]
