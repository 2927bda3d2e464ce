"""Benchmark a training step against TRL's trainer and a lower bound, on CPUs or with `--gpu CASE`."""

import sys
from importlib import import_module

if __name__ == "__main__":
    on_gpu = any(argument.partition("=")[0] == "--gpu" for argument in sys.argv)
    import_module(f"tools.bench.step.{'gpu' if on_gpu else 'cpu'}").main()
