#!/bin/bash
# The init process of one compute node of the test site. login_node.sh starts it in new namespaces.
#
#   compute_node.sh NAME STATE_DIRECTORY
set -euo pipefail

(($$ == 1)) || { echo "$0: start the site with slurm/local_cluster.sh site start" >&2 && exit 1; }
checkout=$(cd "$(dirname "${BASH_SOURCE[0]}")/../.." && pwd)
name=$1 state=$2 own=/run/test-site/$1

hostname "$name"
mount -t tmpfs tmpfs /dev/shm

# /tmp is node-local, except for the directories that all nodes need.
install -d -m 1777 "$own/tmp"
for shared in "$checkout" "$state"; do
  [[ $shared != /tmp/* ]] || mount --bind -o X-mount.mkdir "$shared" "$own$shared"
done
mount --rbind "$own/tmp" /tmp

# Each node has its own cache of this directory. The times are the minimums of NFS's defaults.
mkdir "$own"/{server,client}
mount --bind "$state/home/cached" "$own/server"
mergerfs -o allow_other,minfreespace=0,cache.attr=3,cache.entry=30,cache.negative_entry=30 \
  "$own/server" "$own/client"
mount --bind "$own/client" "$state/home/cached"

mount -t tmpfs -o mode=755 tmpfs /run/munge
munged --force --log-file="/var/log/$name-munge.log" --seed-file="$own/munge.seed"
slurmd -D &
wait # As init, bash also reaps the orphans of jobs.
