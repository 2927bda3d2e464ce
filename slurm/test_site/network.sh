#!/bin/bash
# Wire the test site. This runs in the login node's network namespace, which has no link to the host.
#
#   network.sh create       Create both networks, as bridges on the login node.
#   network.sh add N        Create node N's namespace, with an interface on each network.
#   network.sh cut N        Drop its packets silently, as a failed switch does.
#   network.sh connect N    Forward them again.
set -euo pipefail

[[ $(hostname) == login && -d /run/test-site ]] || { echo "$0: run this only in the test site" >&2 && exit 1; }
declare -A subnets=([eth0]=198.51.100 [ib0]=192.0.2) # Reserved for documentation (RFC 5737).
node=node${2:-}

connect() {
  ip link set "$node-ib0" master ib0 up
  ip link set "$node-eth0" master eth0
  bridge link set dev "$node-eth0" isolated on # The management network leads only to the login node.
  ip link set "$node-eth0" up
}

case $1 in
  create)
    ip link set lo up
    for name in eth0 ib0; do
      # A bridge would otherwise change its hardware address when a port is removed.
      ip link add "$name" address 02:00:00:00:00:01 type bridge
      ip address add "${subnets[$name]}.254/24" dev "$name"
      ip link set "$name" up
    done
    ;;
  add)
    ip netns add "$node"
    ip -netns "$node" link set lo up
    for name in eth0 ib0; do
      ip link add "$node-$name" type veth peer name "$name" netns "$node"
      ip -netns "$node" address add "${subnets[$name]}.$2/24" dev "$name"
      ip -netns "$node" link set "$name" up
    done
    connect
    ;;
  cut) for name in eth0 ib0; do ip link set "$node-$name" nomaster; done ;;
  connect) connect ;;
esac
