"""Runs a whole pipeline in one Slurm job.

The job has one task per node (`job.py`). Node 0 also runs the pipeline's command, whose driver
assigns shards and training runs to the nodes (`scheduler.py`) through files (`assignments.py`).
Nothing in the job calls `sbatch`, and a container starts only once per node.
"""
