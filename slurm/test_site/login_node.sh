#!/bin/bash
# The init process of the test site's login node. control.sh starts it in new namespaces, where it
# mounts the site's system over the host's, starts Slurm's services and boots the compute nodes.
#
#   login_node.sh STATE_DIRECTORY UNPACKED_PACKAGES
set -euo pipefail
exec 9>&-

(($$ == 1)) || { echo "$0: start the site with slurm/local_cluster.sh site start" >&2 && exit 1; }
here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
state=$1 packages=$2
umask 022

overlay() { # DIRECTORY LOWER_DIRECTORIES: changes to it stay in memory.
  local layer=/run/test-site/layers$1
  mkdir -p "$layer"/{upper,work}
  mount -t overlay overlay -o "lowerdir=$2,upperdir=$layer/upper,workdir=$layer/work" "$1"
}

mount_system() {
  mount -t tmpfs -o mode=755 tmpfs /run
  mount -t sysfs -o ro sysfs /sys # This also hides the host's cgroups.
  mount --bind "$state/log" /var/log
  overlay /etc "/etc:$packages/etc"
  overlay /var/lib "$packages/var/lib:/var/lib"
  overlay /usr "$packages/usr:/usr"
  local plugins
  for plugins in "$packages"/usr/lib/*/slurm-wlm; do # Hide the plugins of the host's Slurm.
    mount --bind "$plugins" "${plugins#"$packages"}"
  done
  # Apptainer needs the mode that udev gives this device, which a host without udev lacks.
  mknod -m 666 /run/test-site/fuse c 10 229
  mount --bind /run/test-site/fuse /dev/fuse
}

configure() {
  rm -rf /etc/{slurm,munge,hosts,nsswitch.conf,resolv.conf}
  cp -R --no-preserve=mode "$here"/etc/* /etc
  : >/etc/resolv.conf
  chmod 600 /etc/slurm/slurmdbd.conf
  install -d -m 700 /etc/munge
  mungekey
  for number in {0..7}; do ln -s /dev/null "/run/test-site/gpu$number"; done
  echo "researcher:x:59999:59999::$state/home:/bin/bash" >>/etc/passwd
  echo "researcher:x:59999:" >>/etc/group
  install -d -o researcher -g researcher "$state/home" "$state/home/cached"
}

wait_for() { # COMMAND...: retry it for as long as the last daemon that was started lives.
  local deadline=$((SECONDS + 180))
  until "$@" >/dev/null 2>&1; do
    if ((SECONDS > deadline)) || ! kill -0 $!; then
      echo "gave up waiting for: $*" >&2
      exit 1
    fi
    sleep 0.5
  done
}

start_accounting() {
  local -x MYSQL_UNIX_PORT=/run/test-site/mariadb.socket
  local database=(--no-defaults --user=root --datadir=/run/test-site/database --tmpdir=/run/test-site
    --innodb-log-file-size=8M --innodb-buffer-pool-size=32M --innodb-snapshot-isolation=OFF)
  mariadb-install-db "${database[@]}" --skip-test-db --skip-name-resolve >/var/log/mariadb.log 2>&1
  mariadbd "${database[@]}" --skip-networking >>/var/log/mariadb.log 2>&1 &
  # slurmdbd would create it, but then reuses a connection that MariaDB's client 3.4.10 has broken.
  wait_for mariadb-admin --no-defaults create slurm_acct_db
  slurmdbd -D >/var/log/slurmdbd.out 2>&1 &
  wait_for sacctmgr list cluster
  sacctmgr --immediate add cluster site
  sacctmgr --immediate add account lab
  sacctmgr --immediate add user researcher account=lab MaxSubmitJobs=20
}

nodes_are_idle() { [[ $(sinfo --noheader --partition=main --format='%D %T') == "3 idle" ]]; }

hostname login
mount_system
configure
"$here/network.sh" create
mkdir /run/munge
munged --force --log-file=/var/log/munge.log
start_accounting
slurmctld -D >/var/log/slurmctld.out 2>&1 &
for number in 1 2 3; do
  "$here/network.sh" add "$number"
  ip netns exec "node$number" unshare --uts --ipc --mount --pid --fork --mount-proc \
    "$here/compute_node.sh" "node$number" "$state" >"/var/log/node$number.out" 2>&1 &
done
wait_for nodes_are_idle
touch "$state/ready"
wait
