"""Run a benchmark from the root of a checkout. `python -m tools.bench NAME --help` describes it."""

import argparse
import runpy
import sys

BENCHMARKS = {
    "commands": "every command and public function at two input sizes, against plain scripts",
    "data": "building a prompt pool, against transformers' tokenization",
    "families": "a forward and backward pass of each model family, against transformers",
    "fit": "the closed-form fit, in forward passes",
    "head": "the fused LM head, against bare matmuls and other libraries",
    "head_sweep": "the same head at several chunk and block sizes, in half a minute on a GPU",
    "long_run": "the CPU time and memory of step 10,000, against those of step 100",
    "matmuls": "fp32 matmuls on this CPU, with MKL and with oneDNN",
    "passes": "the student's forward passes, and shared prefixes",
    "published_runs": "the planner's step times, against other people's measured runs",
    "sampling": "the sampling rates of vLLM's CPU builds",
    "scale": "host time, host memory and simulated GPU idle time as the batch grows",
    "scale.idle_search": "the simulated GPU-hours of each rollout policy",
    "scaling": "the modeled cost of the medical run on 8 to 128 GPUs",
    "step": "a training step, against TRL and a lower bound; on one GPU with --gpu CASE",
    "teachers": "served teachers, token alignment and rewards",
    "trainer": "the scoring and training rates of the trainer alone, and a profile of its kernels",
    "trajectories": "how busy an engine is with slow tools, and what it prefills again",
}


def main() -> None:
    """Run the named module with the remaining arguments."""
    parser = argparse.ArgumentParser(
        prog="python -m tools.bench",
        description=__doc__,
        epilog="\n".join(f"  {name:<19}{text}" for name, text in BENCHMARKS.items()),
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("name", choices=BENCHMARKS, metavar="NAME", help="one of those below")
    name = parser.parse_args(sys.argv[1:2]).name
    del sys.argv[1]
    # As the main module, its functions can be pickled for the processes that it starts.
    runpy.run_module(f"tools.bench.{name}", run_name="__main__", alter_sys=True)


if __name__ == "__main__":
    main()
