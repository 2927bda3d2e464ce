"""Makes the garbage collector cheaper in every Python process that the tests start.

Importing torch and Megatron-Core allocates millions of objects that live until exit. Scanning them
during the import and again at shutdown takes a third of a short process's CPU time.
"""

import atexit
import gc
import sys

gc.set_threshold(200_000)


@atexit.register
def _skip_final_collections():
    if "triton" not in sys.modules:  # It would report its uncollected objects as leaks.
        gc.freeze()
