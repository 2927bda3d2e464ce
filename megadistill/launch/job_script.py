"""Shell code with which a job script acts for its tasks: it relays warnings and requeues the job.

The code expects the directory of the job's files in `$job_folder`.
"""

# Slurm would send its warning to every process of the step, and so kill the FUSE server of a
# container's image. The script gets the signal instead, and the tasks read a file. That file exists
# from the start, because NFS would remember that it was missing.
RELAY_WARNING = """\
export MEGADISTILL_WARNING=$job_folder/warning-$SLURM_JOB_ID
: >"$MEGADISTILL_WARNING"
trap 'echo USR1 >"$MEGADISTILL_WARNING"' USR1"""

# Bash postpones its traps during a foreground command, but not during `wait`.
INTERRUPTIBLE_SRUN = """\
srun() {
  (exec srun "$@") &
  while kill -0 $! 2>/dev/null; do wait $! || true; done
  wait $!
}"""

REQUEUE = 'requeue() { scontrol requeue "$1"; }'

# The script outlives Slurm's SIGTERM, because the tasks make their request after it.
REQUEUE_IF_ASKED = """\
export MEGADISTILL_REQUEUE=$job_folder/requeue-$SLURM_JOB_ID
rm -f "$MEGADISTILL_REQUEUE"  # An earlier start may have been killed with a request open.
requeue_if_asked() {
  [[ -e $MEGADISTILL_REQUEUE ]] || return 0
  local job=${SLURM_ARRAY_JOB_ID:-$SLURM_JOB_ID}${SLURM_ARRAY_TASK_ID:+_$SLURM_ARRAY_TASK_ID}
  case "$(squeue --noheader --states=all --jobs="$job" --format="%T %L")" in
    "COMPLETING 0:"* | "COMPLETING INVALID"*) requeue "$job" ;;  # It is at its time limit.
    CANCELLED* | COMPLETING*) echo "Slurm is ending job $job, so it does not requeue itself." ;;
    *) requeue "$job" ;;
  esac
}
trap requeue_if_asked EXIT
trap : TERM"""
