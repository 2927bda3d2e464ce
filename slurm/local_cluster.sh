#!/bin/bash
# Run a real Slurm cluster on this host, for experiments and tests. It consists of munge, slurmctld
# and several slurmd on 127.0.0.1, each slurmd in its own UTS, mount and PID namespace. No system
# service is needed.
#
#   slurm/local_cluster.sh install    Install the packages (requires root).
#   slurm/local_cluster.sh start      Start the daemons that are not running.
#   eval "$(slurm/local_cluster.sh env)"    Point this shell's sbatch, squeue, ... at the cluster.
#   slurm/local_cluster.sh status     Show daemons, nodes and jobs; exit with 3 if not running.
#   slurm/local_cluster.sh kill N     Simulate a power failure: kill node N's slurmd and jobs.
#   slurm/local_cluster.sh node N     Boot node N again.
#   slurm/local_cluster.sh stop       Cancel all jobs and stop the daemons.
#   slurm/local_cluster.sh site       List the commands of a second, more realistic cluster.
#
# Run it as root, or as any user if user namespaces are allowed. Environment variables:
#   MEGADISTILL_SLURM           State directory (default: ${TMPDIR:-/tmp}/megadistill-slurm-$UID).
#   MEGADISTILL_SLURM_PORT      First of 400 ports (default: 17817).
#   MEGADISTILL_SLURM_NODES     Number of nodes (default: 4).
#   MEGADISTILL_SLURM_CPUS      CPUs per node (default: 8).
#   MEGADISTILL_SLURM_GPUS      Fake GPUs per node (default: 8).
#   MEGADISTILL_SLURM_SETTINGS  Lines to append to slurm.conf, to imitate a site.
set -euo pipefail

here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
[[ ${1:-} != site ]] || exec "$here/test_site/control.sh" "${@:2}"
state=${MEGADISTILL_SLURM:-${TMPDIR:-/tmp}/megadistill-slurm-$UID}
port=${MEGADISTILL_SLURM_PORT:-17817}
nodes=${MEGADISTILL_SLURM_NODES:-4}
cpus=${MEGADISTILL_SLURM_CPUS:-8}
gpus=${MEGADISTILL_SLURM_GPUS:-8}
packages=(slurmctld slurmd slurm-client slurm-wlm-basic-plugins munge iproute2)
namespaces=(--uts --mount --propagation private --pid --fork --kill-child --mount-proc)
((UID == 0)) || namespaces=(--user --map-current-user --keep-caps "${namespaces[@]}")
export SLURM_CONF=$state/slurm.conf PATH=$PATH:/usr/sbin:/sbin
unset SLURM_JOB_ID SLURM_CLUSTERS

say() { printf 'local_cluster: %s\n' "$*" >&2; }
fail() {
  say "$*"
  exit 1
}

# --- Processes, identified by pid and start time so that a reused pid is never signaled ----------

start_time() { # PID: print its start time, or nothing if it is gone or a zombie.
  local stat
  read -r stat 2>/dev/null <"/proc/$1/stat" || return 0
  local fields
  read -r -a fields <<<"${stat##*) }"
  [[ ${fields[0]} == Z ]] || echo "${fields[19]}"
}

remember() { # NAME PID
  echo "$2 $(start_time "$2")" >"$state/run/$1"
}

pid_of() { # NAME: print the pid if the process is running.
  local pid started
  read -r pid started 2>/dev/null <"$state/run/$1" || return 0
  if [[ -n $started && $(start_time "$pid") == "$started" ]]; then echo "$pid"; fi
}

spawn() { # NAME COMMAND...: run it in the background, in its own session.
  local name=$1
  shift
  setsid "$@" >"$state/log/$name.out" 2>&1 </dev/null 9>&- &
  remember "$name" $!
}

until_true() { # SECONDS COMMAND...: retry until it succeeds; return 1 on timeout.
  local deadline=$((SECONDS + $1))
  shift
  until "$@"; do
    ((SECONDS <= deadline)) || return 1
    sleep 0.05
  done
}

gone() { [[ -z $(pid_of "$1") ]]; }

finish() { # NAME SIGNAL SECONDS: send the signal, wait, then send SIGKILL.
  local pid
  pid=$(pid_of "$1")
  if [[ -n $pid ]]; then
    kill "-$2" "$pid"
    until_true "$3" gone "$1" || kill -KILL "$pid"
  fi
  rm -f "$state/run/$1"
}

# --- Preparation ---------------------------------------------------------------------------------

need_packages() { # [COMMAND...]: install the packages if Slurm or one of these is missing.
  local missing=() command
  for command in slurmctld slurmd sbatch srun munged "$@"; do
    command -v "$command" >/dev/null || missing+=("$command")
  done
  ((${#missing[@]})) || return 0
  local wanted="apt-get install -y --no-install-recommends ${packages[*]}"
  command -v apt-get >/dev/null ||
    fail "${missing[*]} not found; install Slurm and munge (on Debian: ${packages[*]})"
  ((UID == 0)) || fail "${missing[*]} not found; as root, run: apt-get update && $wanted"
  say "installing ${packages[*]}"
  export DEBIAN_FRONTEND=noninteractive
  if ! { apt-get update -qq && $wanted -qq; } >&2; then fail "could not install: $wanted"; fi
}

need_namespaces() {
  local problem
  problem=$(unshare "${namespaces[@]}" true 2>&1) && return 0
  say "this host does not permit the namespaces that a node needs: $problem"
  if ((UID != 0)); then
    say "run as root, or have root allow them with whichever of these settings exists:"
    say "  sysctl -w user.max_user_namespaces=15000 kernel.unprivileged_userns_clone=1"
    say "  sysctl -w kernel.apparmor_restrict_unprivileged_userns=0"
  else
    say "start the container with --privileged (or --cap-add SYS_ADMIN and seccomp unconfined)"
  fi
  exit 1
}

write_files() {
  local number name
  for ((number = 0; number < gpus; number++)); do
    ln -sfn /dev/null "$state/dev/gpu$number" # Slurm only counts device files.
  done
  : >"$state/gres.conf"
  ((gpus == 0)) || echo "Name=gpu File=$state/dev/gpu[0-$((gpus - 1))]" >"$state/gres.conf"
  for ((number = 1; number <= nodes; number++)); do
    { # The node's own name comes first, so that 127.0.0.1 resolves to it on that node.
      echo "127.0.0.1 node$number localhost"
      for ((name = 1; name <= nodes; name++)); do echo "127.0.0.1 node$name"; done
      echo "127.0.0.1 $(hostname)"
      cat /etc/hosts
    } >"$state/hosts.$number"
  done
  if [[ ! -s $state/munge/key ]]; then
    head -c 1024 /dev/urandom >"$state/munge/key"
    chmod 400 "$state/munge/key"
  fi
  echo "CgroupPlugin=$(idle_cgroup_plugin)" >"$state/cgroup.conf"
  write_slurm_conf >"$SLURM_CONF"
}

# The cluster uses no cgroups, but on a cgroup v2 host slurmd would not start without one from systemd.
# Slurm before 24.05 cannot disable them, so it gets the v1 plugin, which does nothing until used.
idle_cgroup_plugin() {
  local version
  version=$(slurmd -V)
  version=${version##* }
  if ((${version%%.*} >= 24)); then echo disabled; else echo cgroup/v1; fi
}

write_slurm_conf() {
  local user number
  user=$(id -un)
  cat <<CONF
ClusterName=megadistill
SlurmctldHost=$(hostname -s)(127.0.0.1)
SlurmctldPort=$port
SrunPortRange=$((port + 100))-$((port + 399))
CommunicationParameters=NoInAddrAny,NoCtldInAddrAny
SlurmUser=$user
SlurmdUser=$user
AuthType=auth/munge
# A requeued job may start again once its credential has expired: 5 s instead of 120 s.
AuthInfo=socket=$state/munge.socket,cred_expire=5
StateSaveLocation=$state/state
SlurmdSpoolDir=$state/spool/%n
SlurmctldPidFile=$state/log/slurmctld.pid
SlurmdPidFile=$state/log/%n.pid
SlurmctldLogFile=$state/log/slurmctld.log
SlurmdLogFile=$state/log/%n.log
MailProg=/bin/true
ProctrackType=proctrack/linuxproc
TaskPlugin=task/none
MpiDefault=none
JobAcctGatherType=jobacct_gather/none
AccountingStorageType=accounting_storage/none
SelectType=select/cons_tres
SelectTypeParameters=CR_Core_Memory
DefMemPerCPU=100
GresTypes=gpu
# More CPUs than the hardware has.
SlurmdParameters=config_overrides
# A preempted job gets the signal of its --signal option at once, not only at the time limit.
SlurmctldParameters=preempt_send_user_signal
PreemptType=preempt/partition_prio
PreemptMode=REQUEUE
ReturnToService=2
JobRequeue=1
EnforcePartLimits=ALL
PropagateResourceLimits=NONE
SchedulerParameters=batch_sched_delay=0,sched_interval=2,bf_interval=2
KillWait=5
CompleteWait=0
MessageTimeout=10
TCPTimeout=2
SlurmctldTimeout=5
SlurmdTimeout=10
BatchStartTimeout=10
UnkillableStepTimeout=10
# Finished jobs stay visible to squeue for an hour: there is no accounting to ask.
MinJobAge=3600
NodeName=DEFAULT CPUs=$cpus Boards=1 SocketsPerBoard=1 CoresPerSocket=$cpus ThreadsPerCore=1 RealMemory=16000$( ((gpus == 0)) || echo " Gres=gpu:$gpus")
CONF
  for ((number = 1; number <= nodes; number++)); do
    echo "NodeName=node$number NodeHostname=node$number NodeAddr=127.0.0.1 Port=$((port + number))"
  done
  cat <<CONF
PartitionName=DEFAULT Nodes=ALL MaxTime=1-0 DefaultTime=60
PartitionName=main Default=YES PriorityTier=1 GraceTime=15
PartitionName=high PriorityTier=10 PreemptMode=OFF
${MEGADISTILL_SLURM_SETTINGS:-}
CONF
}

# --- Commands ------------------------------------------------------------------------------------

boot() { # NODE_NUMBER
  gone "node$1" || return 0
  finish "unshare$1" KILL 5 # An interrupted start may have left it behind.
  mkdir -p "$state/spool/node$1"
  # bash is the namespace's init: it reaps zombies, and its death kills every process of the node.
  # Each node has its own munged. A shared one takes a step's credential on its second node for a
  # replay, which only a Slurm built with --enable-multiple-slurmd tolerates.
  # shellcheck disable=SC2016
  spawn "unshare$1" unshare "${namespaces[@]}" bash -c '
    hostname "$1" && mount --bind "$2" /etc/hosts || exit 1
    own=$3/munge/$1
    munged --force --key-file="$3/munge/key" --socket="$own.socket" --pid-file="$own.pid" \
      --log-file="$own.log" --seed-file="$own.seed" || exit 1
    mount --bind "$own.socket" "$3/munge.socket" || exit 1
    slurmd -D -N "$1" &
    wait $!' "$0" "node$1" "$state/hosts.$1" "$state"
  local parent children=
  parent=$!
  until_true 5 has_children "$parent" || fail "node$1 did not start: $(cat "$state/log/unshare$1.out")"
  read -r children <"/proc/$parent/task/$parent/children" || true # There is no final newline.
  remember "node$1" "${children%% *}"
}

# slurmctld listens at the address of the host's name, which Debian and Ubuntu make 127.0.1.1.
# Unless it is 127.0.0.1, the controller gets a mount namespace with a node's hosts file.
spawn_controller() {
  local address prefix=()
  address=$(getent ahostsv4 "$(hostname)" | sed -n '1s/ .*//p') || true
  if [[ $address != 127.0.0.1 ]]; then
    prefix=(unshare --mount --propagation private)
    ((UID == 0)) || prefix+=(--user --map-current-user --keep-caps)
    # shellcheck disable=SC2016
    prefix+=(sh -c 'mount --bind "$0" /etc/hosts && exec "$@"' "$state/hosts.1")
  fi
  spawn slurmctld "${prefix[@]}" slurmctld -D -i
}

has_children() {
  local children=
  read -r children 2>/dev/null <"/proc/$1/task/$1/children" || true
  [[ -n $children ]]
}

all_up() { [[ $(sinfo --noheader --Node --partition=main --states=idle,alloc,mix -o %N 2>/dev/null | wc -l) == "$nodes" ]]; }
controller_up() { [[ $(scontrol ping 2>/dev/null) == *'is UP'* ]]; }
munge_up() { munge --socket="$state/munge.socket" --no-input >/dev/null 2>&1; }

start() {
  need_packages
  need_namespaces
  ((${#state} <= 80)) ||
    fail "MEGADISTILL_SLURM: the path has ${#state} characters; at most 80 fit in a socket path"
  id -un >/dev/null 2>&1 || fail "user $UID has no name, but Slurm requires one"
  mkdir -p "$state"/{state,spool,dev,run,log,munge}
  [[ -O $state ]] || fail "MEGADISTILL_SLURM: $state belongs to another user; choose your own"
  chmod 755 "$state"
  chmod 700 "$state"/{state,munge}
  exec 9>"$state/lock"
  flock -w 60 9 || fail "timed out after 60 s waiting for another start or stop in $state"
  if gone slurmctld; then
    write_files
  elif ! write_slurm_conf | cmp -s - "$SLURM_CONF"; then
    fail "the cluster is running with other settings (see $SLURM_CONF); stop it first"
  fi
  if gone munged; then
    # --force, because the state directory may be inside one that only this user can enter.
    spawn munged munged --foreground --force --key-file="$state/munge/key" --socket="$state/munge.socket" \
      --pid-file="$state/munge/pid" --log-file="$state/munge/log" --seed-file="$state/munge/seed"
    until_true 10 munge_up || fail "munged is not responding: $(tail -n 5 "$state/log/munged.out")"
  fi
  if gone slurmctld; then
    spawn_controller
    until_true 15 controller_up ||
      fail "slurmctld is not responding: $(tail -n 5 "$state/log/slurmctld.log")"
  fi
  local number
  for ((number = 1; number <= nodes; number++)); do boot "$number"; done
  if ! until_true 30 all_up; then
    sinfo >&2
    fail "not all $nodes nodes came up within 30 s; see $state/log"
  fi
  say "$nodes nodes are up. To use them in this shell, run: eval \"\$($here/local_cluster.sh env)\""
}

environment() {
  [[ -f $SLURM_CONF ]] || fail "there is no cluster in $state; run: $here/local_cluster.sh start"
  # shellcheck disable=SC2016
  printf 'export SLURM_CONF=%q\nexport PATH=%q:"$PATH"\n' "$SLURM_CONF" "$here/no_accounting"
}

stop() {
  [[ -d $state/run ]] || return 0
  exec 9>"$state/lock"
  flock -w 60 9 || fail "timed out after 60 s waiting for another start or stop in $state"
  if ! gone slurmctld; then
    scancel --quiet --user="$(id -un)" || true
    until_true 2 no_jobs || true # Killing the nodes below ends any remaining jobs.
  fi
  local file
  for file in "$state"/run/node*; do
    [[ ! -e $file ]] || finish "${file##*/}" KILL 5
  done
  for file in "$state"/run/unshare*; do
    [[ ! -e $file ]] || finish "${file##*/}" TERM 5
  done
  finish slurmctld TERM 10 # It saves its state, so that job IDs continue after a restart.
  finish munged TERM 5
  say "stopped"
}

no_jobs() { [[ -z $(squeue --noheader 2>/dev/null) ]]; }

status() {
  local file name running=0
  for file in "$state"/run/*; do
    [[ -e $file && $file != */unshare* ]] || continue
    name=${file##*/}
    if gone "$name"; then
      printf '%-10s not running\n' "$name"
    else
      printf '%-10s pid %s\n' "$name" "$(pid_of "$name")"
      running=1
    fi
  done
  if ((running == 0)); then
    echo "no cluster is running in $state"
    exit 3
  fi
  sinfo --Node --long
  squeue --long
}

check_node() {
  if ! [[ ${1:-} =~ ^[1-9][0-9]?$ && $1 -le $nodes ]]; then
    fail "invalid node '${1:-}'; expected a number from 1 to $nodes"
  fi
}

case ${1:-} in
  install) need_packages ip ;; # Tests of multi-homed nodes need `ip` to build their networks.
  start) start ;;
  stop) stop ;;
  status) status ;;
  env) environment ;;
  kill)
    check_node "${2:-}"
    gone "node$2" || finish "node$2" KILL 5
    ;;
  node)
    check_node "${2:-}"
    boot "$2"
    ;;
  *)
    sed -n '2,/^set -/{/^set -/d;s/^# \{0,1\}//;p}' "${BASH_SOURCE[0]}" >&2
    exit 2
    ;;
esac
