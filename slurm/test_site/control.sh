#!/bin/bash
# Run a test site that resembles a real cluster: a current Slurm with accounting, Apptainer, a login
# node, and three compute nodes with a network namespace each. slurm/README.md describes it.
#
#   slurm/local_cluster.sh site start            Unpack the site's programs if needed, and start it.
#   slurm/local_cluster.sh site run COMMAND...   Run a command on the login node, as the site's user.
#   slurm/local_cluster.sh site admin COMMAND... Run it there as root.
#   slurm/local_cluster.sh site cut N            Disconnect node N from both networks.
#   slurm/local_cluster.sh site connect N        Connect it again.
#   slurm/local_cluster.sh site stop             End all jobs and daemons. The logs and home remain.
#
# It needs root on a Debian host. Environment variables:
#   MEGADISTILL_SITE           The directory for home/ and log/ (default: /tmp/megadistill-site).
#   MEGADISTILL_SITE_PACKAGES  Where to unpack the programs (default: /var/cache/megadistill-test-site).
set -euo pipefail

here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
state=$(realpath --canonicalize-missing --no-symlinks "${MEGADISTILL_SITE:-/tmp/megadistill-site}")
packages=${MEGADISTILL_SITE_PACKAGES:-/var/cache/megadistill-test-site}
export PATH=$PATH:/usr/sbin:/sbin

fail() {
  printf 'test site: %s\n' "$*" >&2
  exit 1
}

# The site's outermost process holds the lock, so the recorded process ID is valid while it is held.
is_running() { [[ -f $state/lock ]] && ! flock --nonblock --shared "$state/lock" true; }

# Print the ID of the login node's init process, whose end takes every process of the site with it.
init_process() {
  is_running || fail "no site is running in $state; run: slurm/local_cluster.sh site start"
  local parent
  parent=$(<"$state/pid")
  tr -d ' ' <"/proc/$parent/task/$parent/children"
}

start() {
  is_running && return 0
  ((UID == 0)) || fail "run this as root, since the site has several users"
  "$here/install.sh" "$packages"
  mkdir -p "$state"
  [[ -O $state && ! -L $state ]] || fail "MEGADISTILL_SITE: $state is a link or belongs to another user"
  mkdir -p "$state"/{home,log}
  chmod 755 "$state"
  exec 9>"$state/lock"
  flock --wait 5 9 || fail "another site is starting in $state"
  rm -f "$state/ready"
  env -i PATH=/usr/sbin:/usr/bin setsid unshare --net --uts --ipc --mount --propagation private \
    --pid --fork --kill-child --mount-proc "$here/login_node.sh" "$state" "$packages/root" \
    >"$state/log/login.out" 2>&1 </dev/null &
  echo $! >"$state/pid"
  exec 9>&-
  until [[ -e $state/ready ]]; do
    is_running || fail "it did not start; see $state/log"$'\n'"$(tail "$state/log/login.out")"
    sleep 0.2
  done
  echo "test site: it is up. For a shell on its login node, run: slurm/local_cluster.sh site run bash" >&2
}

stop() {
  is_running || return 0
  kill -KILL "$(init_process)"
  flock --wait 60 "$state/lock" true || fail "the site in $state did not stop"
}

on_login_node() { # COMMAND...
  local init
  init=$(init_process)
  unset "${!SLURM_@}" TMPDIR # They describe this host.
  exec nsenter --target="$init" --net --uts --ipc --mount --pid --wdns="$PWD" "$@"
}

set_cables() { # NODE_NUMBER cut|connect
  [[ $1 == [1-3] ]] || fail "invalid node '$1'; expected a number from 1 to 3"
  on_login_node "$here/network.sh" "$2" "$1"
}

case ${1:-} in
  start) start ;;
  stop) stop ;;
  run)
    unset "${!XDG_@}"
    on_login_node setpriv --reuid=researcher --regid=researcher --init-groups \
      env HOME="$state/home" USER=researcher LOGNAME=researcher "${@:2}"
    ;;
  admin) on_login_node "${@:2}" ;;
  cut | connect) set_cables "${2:-}" "$1" ;;
  *)
    sed -n '2,/^set -/{/^set -/d;s/^# \{0,1\}//;p}' "${BASH_SOURCE[0]}" >&2
    exit 2
    ;;
esac
