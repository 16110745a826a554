#!/bin/bash
# with-interfaces.sh COMMAND...: runs a command in a network namespace with fixed interfaces. Needs root.
#
# The namespace has 12 addresses. Go sorts longer lists with an algorithm whose order of equal elements Lictor does not copy.
set -euo pipefail
[ -n "${IN_NAMESPACE:-}" ] || IN_NAMESPACE=1 exec unshare --net "$0" "$@"

ip link set lo up
ip link add docker0 type veth peer name eth0
ip link add eth1 type veth peer name eth10
ip tuntap add tailscale0 mode tun
for link in docker0 eth0 eth1 eth10 tailscale0; do ip link set "$link" addrgenmode none; done
ip addr add 172.17.0.1/16 dev docker0
ip addr add 10.0.2.15/24 dev eth0
ip addr add 10.1.0.9/32 dev eth0 label eth0:vip
ip addr add fe80::1234/64 dev eth0 nodad
ip addr add fd00:1::5/64 dev eth0 nodad
ip addr add 192.168.56.10/24 dev eth1
ip addr add 8.8.4.77/27 dev eth1
ip addr add 2600:1f18::9/56 dev eth1 nodad
ip addr add 10.9.0.1/7 dev eth10
ip addr add 100.100.1.2 peer 100.100.1.3 dev tailscale0
for link in docker0 eth0 eth1 tailscale0; do ip link set "$link" up; done
ip route add default via 8.8.4.65 metric 200
ip route add default via 10.0.2.2 metric 100
# The flag `running` appears some time after a link is up.
until [ "$(ip -o link show up | grep -c 'state UP')" = 2 ]; do sleep 0.1; done
exec "$@"
