# yaml-language-server: $schema=../schemas/run.json
# A site profile to copy and adapt. A run, an evaluation, a refinement or a campaign includes it:
#
#   include: [../camopd/medical.yaml, ../clusters/_mysite.yaml]
#
# It applies to the jobs that `megadistill` submits, and to `doctor`. `sbatch slurm/camopd_medical.sh` also applies its
# modules, scratch and environment, but takes SBATCH_PARTITION, SBATCH_ACCOUNT, ... from your shell.
cluster:
  partition: hopper
  account: null
  qos: null
  constraint: null
  cpu_jobs: null           # jobs without GPUs, e.g. {partition: cpu, account: lab-cpu, qos: normal}
  gpu_type: h100           # if `sinfo -o %G` shows gpu:h100:8; null if it shows gpu:8
  gpu_option: gpus-per-node # or gres, for --gres=gpu:h100:8
  sbatch_options: []       # e.g. [--mail-type=FAIL, "--gres=lscratch:100"]
  memory_per_gpu_gib: 64   # for jobs on shared nodes; an exclusive job gets all the memory
  memory_per_cpu_gib: 4
  modules: [cuda]
  scratch: /local          # node-local; TMPDIR becomes /local/megadistill-JOB
  environment:
    NCCL_SOCKET_IFNAME: ib0
    GLOO_SOCKET_IFNAME: ib0 # also selects the address of the rendezvous store and the engines
    NCCL_IB_HCA: mlx5
    UCX_NET_DEVICES: mlx5_0:1
