"""A process that runs one reward function. Its one argument is the descriptor of its socket.

It receives the function's config and then responses over the socket `DESCRIPTOR`, and answers each
with a `RewardResult`. It exits when the socket is closed.
"""

import random
import signal
import sys
import zlib
from contextlib import suppress
from multiprocessing.connection import Connection

import numpy as np

from megadistill.common.utils.extensions import ExtensionError, user_code
from megadistill.trainer.rewards.functions import Response, Reward, RewardResult, load_reward


def serve(link: Connection) -> None:
    """Load the function, confirm that with an empty outcome, and score responses."""
    try:
        reward = load_reward(link.recv())
    except ValueError as error:
        link.send(RewardResult(error=str(error)))
        return
    link.send(RewardResult())
    while True:
        link.send(_score(reward, link.recv()))


def _score(reward: Reward, response: Response) -> RewardResult:
    # A function that draws random numbers must give the same reward after a resume.
    seed = zlib.crc32(repr((response.step, response.messages, response.token_ids)).encode())
    random.seed(seed)
    np.random.seed(seed)
    try:
        with user_code("it"):
            return reward(response)
    except ExtensionError as error:
        return RewardResult(error=str(error).removeprefix("import_path: "))


if __name__ == "__main__":
    signal.signal(signal.SIGINT, signal.SIG_DFL)
    with suppress(EOFError, ConnectionError):
        serve(Connection(int(sys.argv[1])))
