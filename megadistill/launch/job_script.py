"""Shell code with which a job script acts for its tasks: it relays warnings and requeues the job.

The code expects the directory of the job's files in `$job_folder`.
"""

from megadistill.launch.job_variables import SITE_VARIABLES, UNINHERITED_PREFIXES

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

# This does in the shell what `slurm.job_environment` does.
FORGET_JOB = f"""\
forget_job() {{
  local name
  [[ ${{TMPDIR-}} != *-$SLURM_JOB_ID ]] || unset TMPDIR
  for name in $(compgen -e); do
    case $name in
      {"|".join(SITE_VARIABLES)}) ;;
      {"*|".join(UNINHERITED_PREFIXES)}*) unset "$name" ;;
    esac
  done
}}"""

# Jobs with a common dependent often reach their time limit together, so they take turns. Unlike
# flock, mkdir works on every file system. A lock that lasts for a minute has lost its owner.
DELAY_DEPENDENTS = r"""delay_dependents() {
  local old=$1 new=$2 lock=$SLURM_SUBMIT_DIR/.megadistill-successor queue job needs code=0
  for _ in {1..300}; do mkdir "$lock" 2>/dev/null && break; sleep 0.2; done
  queue=$(squeue --noheader --all --me --states=PENDING,COMPLETING --format="%F %E") || code=1
  while read -r job needs; do
    [[ $job != "$new" && $needs =~ (afterok|afterany):$old(,|$) ]] || continue
    needs+=,${BASH_REMATCH[1]}:$new
    # This job may still time out, which must not cancel them. An array's other tasks must succeed.
    [[ -n ${SLURM_ARRAY_TASK_ID-} ]] || needs=${needs//afterok:$old,/afterany:$old,}
    scontrol update "JobId=$job" "Dependency=$needs" || code=1
  done < <(sed -E 's/(_\*)?\([a-z]*\)//g' <<<"$queue" | sort -u)
  rmdir "$lock"
  return $code
}"""

# This replaces `REQUEUE`. The request holds further jobs to wait for, as `:ID:ID`. The copy of the
# pickle is also the record from which `status` and `cancel` know the successor. The job succeeds
# only once its dependents wait for the successor too. The count of restarts is in a file, because
# a job with --export=NONE inherits no variables.
SUBMIT_SUCCESSOR = """\
restarts_file=$job_folder/restarts-${SLURM_ARRAY_JOB_ID:-$SLURM_JOB_ID}
export MEGADISTILL_REQUEUE_COUNT=$(cat "$restarts_file" 2>/dev/null || echo 0)
export SLURM_RESTART_COUNT=$MEGADISTILL_REQUEUE_COUNT
submit() {
  local errors=$MEGADISTILL_REQUEUE.err deadline=$((SECONDS + 120))
  cd "$SLURM_SUBMIT_DIR" && forget_job || return
  until sbatch --parsable "$@" 2>"$errors"; do
    cat "$errors" >&2
    # After another error, such as a timeout, Slurm may have accepted the job.
    grep -q "connect failure" "$errors" && ((SECONDS < deadline)) || return
    sleep 2
  done
  cat "$errors" >&2
  rm -f "$errors"
}
requeue() {
  local task=${SLURM_ARRAY_TASK_ID-} after new
  after=afterany:$1$(<"$MEGADISTILL_REQUEUE")
  new=$(submit --dependency="$after" ${task:+"--array=$task"} "$0") || exit
  new=${new##*$'\\n'}  # A site's wrapper may print notices first.
  new=${new%%;*}
  echo $((MEGADISTILL_REQUEUE_COUNT + 1)) >"$job_folder/restarts-$new" || exit
  cp "$job_folder/$1_submitted.pkl" "$job_folder/$new${task:+_$task}_submitted.pkl" || exit
  touch "$job_folder/$1_successor_$new"
  echo "Job $1 continues as job $new."
  delay_dependents "${1%_*}" "$new" && exit 0
}"""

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
