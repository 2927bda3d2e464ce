#!/bin/bash
# Functions shared by the job scripts. Adapt a job to your site with these variables. Set them in
# your shell or in slurm/site.sh, which may also load modules and set NCCL variables. A training job
# then applies the modules, environment, scratch, setup and container of its config's `cluster`.
#
#   MEGADISTILL_PROJECT       The checkout, or the folder created by `megadistill recipes copy`.
#                             Needed only if the job script cannot find it.
#   MEGADISTILL_PYTHON        The Python of an environment with megadistill. Default:
#                             .venv/bin/python in the project, else the Python of the `megadistill`
#                             on PATH. In a container, the default is the image's Python.
#   MEGADISTILL_SRUN_OPTIONS  Extra srun options, e.g. --container-image=/images/megadistill.sqsh
#   MEGADISTILL_CONTAINER     A command that runs its arguments in a container, e.g.
#                             "apptainer exec --nv --bind /shared /images/megadistill.sif". With a
#                             SIF file, also export SBATCH_SIGNAL=B:USR1@900 before you submit.
#   MEGADISTILL_CPU_PARTITION, MEGADISTILL_CPU_ACCOUNT, MEGADISTILL_CPU_QOS
#                             Placement of the CPU-only jobs that a job submits.
#   GLOO_SOCKET_IFNAME        The interface between the nodes, if the automatic choice is wrong.
#   MASTER_ADDR               For fit.sh, the first node's name or address. Default: its address on
#                             that interface, else Slurm's NodeAddr.
#
# The job expands variables in MEGADISTILL_PYTHON, MEGADISTILL_SRUN_OPTIONS and MEGADISTILL_CONTAINER,
# so put those that only the node knows in single quotes: '--container-mounts=$SLURM_TMPDIR:/tmp'.
#
# sbatch itself reads SBATCH_PARTITION, SBATCH_ACCOUNT, SBATCH_QOS and so on from your shell.

project=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)
if [[ -f $project/slurm/site.sh ]]; then
  set +eu # Environment modules read unset variables.
  # shellcheck source=/dev/null
  source "$project/slurm/site.sh"
  set -eu
fi

# If sbatch is called from another job, such as an interactive one, this job inherits the variables
# that Slurm does not set again. srun would then limit its step to that job's GPUs, CPUs or memory,
# and a requeue would name that job's array task. Without them, a step gets all that its job has.
forget_parent_job() {
  local record
  unset SLURM_NTASKS SLURM_NPROCS SLURM_NTASKS_PER_{CORE,GPU,SOCKET} SLURM_DISTRIBUTION SLURM_GRES \
    SLURM_GPUS SLURM_GPUS_PER_{NODE,SOCKET,TASK} SLURM_CPUS_PER_{GPU,TASK} SRUN_CPUS_PER_TASK \
    SLURM_MEM_PER_{CPU,GPU} SLURM_TRES_{BIND,PER_TASK} SLURM_GPU_BIND SLURM_STEPID \
    "${!SLURM_CPU_BIND@}" "${!SLURM_STEP_@}"
  [[ ${SLURM_JOB_ID_HET_GROUP_0:-$SLURM_JOB_ID} == "$SLURM_JOB_ID" ]] || unset SLURM_HET_SIZE
  record=$(scontrol show job "$SLURM_JOB_ID" 2>/dev/null) || true
  [[ $record == JobId=* ]] || return 0 # The controller is down, so the rest cannot be told apart.
  [[ $record == *MinMemoryNode=[1-9]* ]] || unset SLURM_MEM_PER_NODE
  [[ $record == *ArrayJobId=* ]] || unset "${!SLURM_ARRAY_@}"
  [[ $record == *Restarts=[1-9]* ]] || unset SLURM_RESTART_COUNT
}
[[ -z ${SLURM_JOB_ID:-} ]] || forget_parent_job

# Append TEXT to `expanded`, with its variables expanded as config/variables.py does. Nothing in it
# is evaluated. Arguments: SETTING TEXT
append_expanded() {
  local _rest=$2 _name _value _operator _word _id='[A-Za-z_][A-Za-z0-9_]*'
  local _escaped='^\\\$[{A-Za-z_]' _plain="^\\\$($_id)|^\\\$\\{($_id)\\}"
  local _conditional="^\\\$\\{($_id):([-+])(([^{}]|\\\$\\{$_id\\})*)\\}"
  while [[ -n $_rest ]]; do
    if [[ $_rest =~ $_escaped ]]; then
      expanded+=${_rest:1:2} _rest=${_rest:3}
    elif [[ $_rest == '$$'* ]]; then
      expanded+=${_rest:0:2} _rest=${_rest:2}
    elif [[ $_rest =~ $_plain ]]; then
      _name=${BASH_REMATCH[1]}${BASH_REMATCH[2]} _rest=${_rest:${#BASH_REMATCH[0]}}
      if [[ -z ${!_name:-} ]]; then
        echo "$0: $_name is not set, but $1 needs it" >&2
        exit 2
      fi
      expanded+=${!_name}
    elif [[ $_rest =~ $_conditional ]]; then
      _name=${BASH_REMATCH[1]} _operator=${BASH_REMATCH[2]} _word=${BASH_REMATCH[3]}
      _value=${!_name:-} _rest=${_rest:${#BASH_REMATCH[0]}}
      case $_operator${_value:+set} in
        -set) expanded+=$_value ;;
        - | +set) append_expanded "$1" "$_word" ;;
      esac
    else
      expanded+=${_rest:0:1} _rest=${_rest:1}
    fi
  done
}

# Set `expanded` to TEXT with its variables and `~/` expanded. Arguments: SETTING TEXT
expand() {
  local _text=$2 _home='^(.*[:=,])?~/(.*)$'
  while [[ $_text =~ $_home ]]; do _text=${BASH_REMATCH[1]}\$\{HOME\}/${BASH_REMATCH[2]}; done
  expanded=
  append_expanded "$1" "$_text"
}

# Set `words` to the expanded words of the variable with this name. A value may contain spaces.
expand_words() {
  local _index
  read -r -a words <<<"${!1:-}"
  for ((_index = 0; _index < ${#words[@]}; _index++)); do
    expand "$1" "${words[_index]}"
    words[_index]=$expanded
  done
}

for setting in MEGADISTILL_PYTHON MEGADISTILL_CACHE; do
  if [[ -n ${!setting:-} && ! -e ${!setting} ]]; then
    expand "$setting" "${!setting}"
    export "$setting=$expanded"
  fi
done

in_container() {
  [[ -n ${MEGADISTILL_CONTAINER:-} || ${MEGADISTILL_SRUN_OPTIONS:-} =~ --container|--environment ]]
}

# This runs inside the container. Its arguments are a fallback Python and Python's arguments. The
# image's Python is preferred unless MEGADISTILL_PYTHON is set.
# shellcheck disable=SC2016
in_image='python=$1
shift
[[ -n ${MEGADISTILL_PYTHON:-} || ! -x /opt/megadistill/.venv/bin/python ]] || python=/opt/megadistill/.venv/bin/python
exec "$python" "$@"'

find_python() {
  python=${MEGADISTILL_PYTHON:-$project/.venv/bin/python}
  if [[ -z ${MEGADISTILL_PYTHON:-} && ! -x $python ]] && found=$(command -v megadistill); then
    python=$(dirname "$(realpath "$found")")/python # It may be a symlink, e.g. from pipx.
  fi
  if ! command -v "$python" >/dev/null; then
    echo "$0: $python does not exist and megadistill is not on PATH. Run tools/setup_env.sh," \
      "activate an environment that has megadistill, or set MEGADISTILL_PYTHON." >&2
    exit 2
  fi
}

# Set `config` and `overrides`. Arguments: DEFAULT_CONFIG [CONFIG] [key=value ...]
choose() {
  config=$project/$1 overrides=("${@:2}")
  if (($# > 1)) && [[ $2 != *=* ]]; then
    config=$2 overrides=("${@:3}")
    [[ -e $config || ! -e $project/$config ]] || config=$project/$config
  fi
  if [[ ! -e $config ]]; then
    echo "$0: $config does not exist; expected a config file or a run directory" >&2
    exit 2
  fi
  in_container || find_python
}

# Set `options` for srun, and `interpreter`, the command that starts Python in a task.
prepare_tasks() {
  local words=()
  expand_words MEGADISTILL_SRUN_OPTIONS
  options=(${words[@]+"${words[@]}"})
  if ! in_container; then
    find_python
    interpreter=("$python")
    return 0
  fi
  if [[ -n ${MEGADISTILL_PYTHON:-} ]] || ! python=$(find_python 2>/dev/null && echo "$python"); then
    python=${MEGADISTILL_PYTHON:-python3} # It may exist only in the image.
  fi
  expand_words MEGADISTILL_CONTAINER
  interpreter=(${words[@]+"${words[@]}"} bash -c "$in_image" python "$python")
  [[ ${MEGADISTILL_SRUN_OPTIONS:-} == *--container-image* ]] || return 0
  # By default Pyxis starts in the image's working directory, where a run's files would be lost.
  [[ $MEGADISTILL_SRUN_OPTIONS == *--container-workdir* ]] || options+=("--container-workdir=$PWD")
  share_caches
}

# Mount the model caches and keep other libraries' caches in them, as launch/container.py does.
share_caches() {
  export HF_HOME=${HF_HOME:-${XDG_CACHE_HOME:-$HOME/.cache}/huggingface}
  export MEGADISTILL_CACHE=${MEGADISTILL_CACHE:-$HOME/.cache/megadistill}
  local entry name index mounts=
  for entry in XDG_CACHE_HOME=xdg VLLM_CONFIG_ROOT=vllm-config FLASHINFER_WORKSPACE_BASE=flashinfer \
    TILELANG_CACHE_DIR=tilelang CUDA_CACHE_PATH=cuda; do
    name=${entry%=*}
    export "$name=${!name:-$MEGADISTILL_CACHE/container/${entry#*=}}"
  done
  for name in HF_HOME MEGADISTILL_CACHE HF_HUB_CACHE HF_DATASETS_CACHE; do
    # A directory that cannot be created here is one inside the image.
    if [[ -n ${!name:-} ]] && mkdir -p "${!name}" 2>/dev/null; then mounts+=,${!name}:${!name}; fi
  done
  [[ -n $mounts ]] || return 0
  for index in "${!options[@]}"; do # Extend the user's list, so that srun gets the option once.
    case ${options[index]} in
      --container-mounts=*) options[index]+=$mounts ;;
      --container-mounts) options[index + 1]+=$mounts ;;
      *) continue ;;
    esac
    return 0
  done
  options+=("--container-mounts=${mounts#,}")
}

# Run `megadistill verify` with the given options on the job's first node.
run_verify() {
  local options=() interpreter=() step=()
  prepare_tasks
  if in_container; then # A container cannot start steps on other nodes.
    ((SLURM_JOB_NUM_NODES == 1)) ||
      echo "$0: in a container, only the first node is verified." \
        "Run \`megadistill doctor\` to check two nodes." >&2
    step=(srun --nodes=1 --ntasks=1 --cpu-bind=none --export=ALL "${options[@]}" env SLURM_JOB_NUM_NODES=1)
  fi
  [[ " $* " == *" --out"[\ =]* ]] || set -- --out "$SLURM_SUBMIT_DIR/verify" "$@"
  exec ${step[@]+"${step[@]}"} "${interpreter[@]}" -u -m megadistill verify "$@"
}

# Run `megadistill eval`. Takes the same arguments as `choose`.
run_eval() {
  choose "$@"
  find_python # This command submits jobs, so it runs outside any container.
  exec "$python" -u -m megadistill eval "$config" ${overrides[@]+"${overrides[@]}"}
}

# This runs on each node. It starts the command in its arguments once per GPU, or once if there is
# none, with the variables of torch.distributed. It fails as soon as one of them does.
# shellcheck disable=SC2016
start_ranks='ranks=$((${SLURM_GPUS_ON_NODE:-0} > 0 ? SLURM_GPUS_ON_NODE : 1))
export LOCAL_WORLD_SIZE=$ranks WORLD_SIZE=$((SLURM_JOB_NUM_NODES * ranks))
export OMP_NUM_THREADS=${OMP_NUM_THREADS:-$((($(nproc) + ranks - 1) / ranks))}
for ((rank = 0; rank < ranks; rank++)); do
  LOCAL_RANK=$rank RANK=$((SLURM_NODEID * ranks + rank)) "$@" &
done
for ((rank = 0; rank < ranks; rank++)); do wait -n || exit; done'

# Print the address of the job's first node, on which this script runs.
first_node_address() {
  local interface interfaces=${GLOO_SOCKET_IFNAME:-} address='' first
  for interface in ${interfaces//,/ }; do
    [[ -z $address && $interface != lo ]] || continue
    address=$(PATH=$PATH:/usr/sbin:/sbin ip -o -4 address show dev "$interface" 2>/dev/null |
      sed -n '1s/.* inet \([0-9.]*\).*/\1/p') || true
  done
  first=$(scontrol show hostnames "$SLURM_JOB_NODELIST" | sed -n 1p)
  [[ -n $address ]] || address=$(scontrol show node "$first" | sed -n 's/^ *NodeAddr=\([^ ]*\).*/\1/p') || true
  echo "${address:-$first}"
}

# Run `megadistill convert fit` with the given arguments on all GPUs of all nodes.
run_fit() {
  local options=() interpreter=()
  prepare_tasks
  case ${MASTER_ADDR:-} in localhost | 127.* | ::1) unset MASTER_ADDR ;; esac # Left from a local run.
  export MASTER_ADDR=${MASTER_ADDR:-$(first_node_address)} MASTER_PORT=$((20000 + SLURM_JOB_ID % 10000))
  exec srun --ntasks-per-node=1 --kill-on-bad-exit=1 --wait=0 --cpu-bind=none --input=none \
    --export=ALL ${options[@]+"${options[@]}"} bash -c "$start_ranks" ranks "${interpreter[@]}" -u \
    -m megadistill convert fit "$@"
}

# Print this job's ID for scontrol. For an array's last task, SLURM_JOB_ID names the whole array.
own_job() {
  echo "${SLURM_ARRAY_JOB_ID:-$SLURM_JOB_ID}${SLURM_ARRAY_TASK_ID:+_$SLURM_ARRAY_TASK_ID}"
}

# Print the file next to the log that keeps this job's resolved config, if the job has a log.
kept_config_file() {
  local log name=${SLURM_JOB_NAME:-job}
  log=$(scontrol show job "$(own_job)" | sed -n 's/^ *StdOut=//p') || true
  log=${log%%$'\n'*} log=${log//%j/$SLURM_JOB_ID} log=${log//%x/$name}
  log=${log//%A/${SLURM_ARRAY_JOB_ID:-}} log=${log//%a/${SLURM_ARRAY_TASK_ID:-}}
  [[ ! -f $log ]] || echo "${log%/*}/${name//\//-}-$SLURM_JOB_ID.yaml" # Several jobs may share a log.
}

# Resolve the config and keep it, so that later edits do not affect a requeued job. Then apply its
# modules, environment, scratch, setup and container, with the same code as `megadistill submit`.
# That code also replaces `task` and `has_container`.
apply_config() {
  local _kept='' _output _end=$'\n...\n'
  [[ -d $config ]] || _kept=$(kept_config_file) # A run directory already has its config.
  if ((${SLURM_RESTART_COUNT:-0} > 0)) && [[ -s $_kept ]]; then
    config=$_kept overrides=() _kept=
  fi
  [[ -z $_kept ]] || rm -f "$_kept"
  _output=$("$python" -u -m megadistill job-config --setup "$config" ${overrides[@]+"${overrides[@]}"}) || exit 2
  if [[ -n $_kept ]]; then # Only its owner may read it, like the run directory.
    (umask 077 && printf '%s\n' "${_output%%"$_end"*}" >"$_kept") || { rm -f "$_kept"; exit 2; }
    config=$_kept overrides=()
  fi
  set +eu +o pipefail
  eval "${_output#*"$_end"}"
  set -eu -o pipefail
}

# Start the node process on every node. Takes the same arguments as `choose`.
run_nodes() {
  local options=() interpreter=() task=() has_container=
  choose "$@"
  prepare_tasks
  # Start with USR1 ignored, so that a warning during Python's startup does not kill it.
  task=(bash -c 'trap "" USR1; exec "$@"' node "${interpreter[@]}")
  if in_container; then # Its Python may not exist out here, so the tasks apply the config's settings.
    has_container=yes
  else
    apply_config
  fi
  MEGADISTILL_LAUNCH=$(date +%s%N) # Unique for each start of the job.
  export MEGADISTILL_LAUNCH
  export SLURM_OOM_KILL_STEP=0 # The node processes must survive a role's OOM, to report it.
  # In a heterogeneous job, the first component trains and the second hosts the engines.
  if ((${SLURM_HET_SIZE:-1} > 1)); then
    options+=(--het-group=0-$((SLURM_HET_SIZE - 1)))
    unset SLURM_NTASKS_PER_NODE # It describes the first component.
  fi
  # Each node process starts its own trainers and engines, so it must not be bound to a core. If
  # one dies, Slurm must keep the others alive so that they can requeue the job. --export=ALL stops
  # a site's SBATCH_EXPORT=NONE or a user's SRUN_* from hiding the environment from the tasks.
  local command=(srun --ntasks-per-node=1 --kill-on-bad-exit=0 --wait=0 --cpu-bind=none
    --input=none --export=ALL ${options[@]+"${options[@]}"} "${task[@]}" -u
    -m megadistill node "$config" ${overrides[@]+"${overrides[@]}"})
  [[ -n $has_container ]] || exec "${command[@]}"
  run_in_container "${command[@]}"
}

# Test whether the job is being cancelled, as opposed to timing out. A requeue would revive it.
is_cancelled() {
  local state left
  read -r state left <<<"$(squeue --noheader --states=all --jobs="$(own_job)" --format='%T %L')"
  [[ $state == CANCELLED || ($state == COMPLETING && $left != 0:* && $left != INVALID*) ]]
}

# Run the given srun command. Containers rarely have scontrol, so its work is done out here.
run_in_container() {
  local code=0 group nodes
  # A warning to the whole step would kill the FUSE server of a SIF file. With --signal=B:USR1, only
  # this script gets it, and the tasks read it from a file, as in launch/job_script.py.
  export MEGADISTILL_WARNING=$SLURM_SUBMIT_DIR/.warning-$SLURM_JOB_ID-${SLURM_RESTART_COUNT:-0}
  : >"$MEGADISTILL_WARNING"
  trap 'echo USR1 >"$MEGADISTILL_WARNING"' USR1
  MEGADISTILL_HOSTS=$(scontrol show hostnames "$SLURM_JOB_NODELIST" | paste -sd,)
  MEGADISTILL_REQUEUE=$SLURM_SUBMIT_DIR/.requeue-$SLURM_JOB_ID
  export MEGADISTILL_HOSTS MEGADISTILL_REQUEUE
  rm -f "$MEGADISTILL_REQUEUE" # An earlier start may have been killed with a request open.
  for ((group = 0; group < ${SLURM_HET_SIZE:-0}; group++)); do
    nodes=SLURM_JOB_NODELIST_HET_GROUP_$group
    export "MEGADISTILL_HOSTS_HET_GROUP_$group=$(scontrol show hostnames "${!nodes}" | paste -sd,)"
  done
  trap '' TERM # The node processes handle Slurm's SIGTERM.
  "$@" & # Bash postpones its traps during a foreground command, but not during `wait`.
  while kill -0 $! 2>/dev/null; do wait $! || true; done
  wait $! || code=$?
  rm -f "$MEGADISTILL_WARNING"
  if [[ -e $MEGADISTILL_REQUEUE ]]; then
    rm "$MEGADISTILL_REQUEUE"
    if is_cancelled; then
      echo "Slurm is ending job $(own_job), so it does not requeue itself."
    elif ! scontrol requeue "$(own_job)"; then
      echo "Slurm did not requeue job $(own_job) after all. To resume the run, submit it again."
    fi
  fi
  exit "$code"
}
