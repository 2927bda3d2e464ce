"""The environment variables that a job inherits from the process that submits it."""

UNINHERITED_PREFIXES = (
    "SLURM_",
    "SLURMD_",
    "SRUN_",
    "SBATCH_",
    "MEGADISTILL_LAUNCH",
    "MEGADISTILL_SHARD",
    "MEGADISTILL_HOST",
    "MEGADISTILL_REQUEUE",
    "CUDA_VISIBLE",
)
"""Prefixes of the variables that a job must not inherit from the submitting process."""
SITE_VARIABLES = (
    # How a client finds its controller and authenticates:
    "SLURM_CONF",
    "SLURM_CONF_SERVER",
    "SLURM_CLUSTERS",
    "SBATCH_CLUSTERS",
    "SLURM_JWT",
    "SLURM_SACK_SOCKET",
    "SLURM_SACK_KEY",
    "SLURM_SACK_JWKS",
    # Accounting and topology, which suit jobs of any size:
    "SBATCH_WCKEY",
    "SBATCH_ACCTG_FREQ",
    "SBATCH_PROFILE",
    "SBATCH_CLUSTER_CONSTRAINT",
    "SBATCH_NETWORK",
    "SBATCH_REQ_SWITCH",
    "SBATCH_DELAY_BOOT",
    "SBATCH_WAIT_ALL_NODES",
)
"""Slurm variables that every job keeps."""
