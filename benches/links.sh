#!/usr/bin/env bash
# Measures how well producing, consuming and catching up use a slow link between two network namespaces.
#
# usage: benches/links.sh BINARY [MBITS ...]    needs root, unshare, nsenter and iproute2
#
# Nodes 1 and 2 are on one side of the link, and the client and node 3 on the other. The link queues 50 ms, and has no delay.
# Each row moves as many 1,000-byte records as the link carries in 20 s. Its time includes the start of the process.
set -euo pipefail
[ -n "${IS_ISOLATED:-}" ] || IS_ISOLATED=1 exec unshare --net "$0" "$@"
binary=$(realpath "$1")
shift
work=$(mktemp -d)
cd "$work"
trap 'kill $(jobs -p) 2> /dev/null; wait; rm -rf "$work"' EXIT

unshare --net sleep infinity &
far_pid=$!
while [ /proc/$far_pid/ns/net -ef /proc/$$/ns/net ]; do sleep 0.01; done
far=(nsenter --target "$far_pid" --net)
ip link add near gso_max_segs 1 type veth peer name far gso_max_segs 1 netns "$far_pid"
sh -ec 'ip link set lo up; ip addr add 10.9.0.1/24 dev near; ip addr add 10.9.0.2/24 dev near; ip link set near up'
"${far[@]}" sh -ec 'ip link set lo up; ip addr add 10.9.0.3/24 dev far; ip link set far up'

# Runs a command of the binary with the files of a node.
as() { (cd "node$1" && shift && exec "$@"); }
retry() { until "$@" > /dev/null 2>&1; do sleep 0.1; done; }
has_active() { [ "$(as 1 "$binary" node list | grep -c ' active')" = "$1" ]; }
in_sync() { [ "$(as 1 "$binary" topic describe "$1" | awk '$4 == "1,2,3"' | wc -l)" = "$2" ]; }
term() { as 1 "$binary" status --json | grep -m 1 -o '"term": *[0-9]*' | grep -o '[0-9]*'; }
start() {
  (cd "node$1" && shift && exec "$@" "$binary" run > /dev/null 2>&1) &
  started=$!
}
limit() {
  tc qdisc replace dev near root tbf rate "$1mbit" burst 32kb latency 50ms
  "${far[@]}" tc qdisc replace dev far root tbf rate "$1mbit" burst 32kb latency 50ms
}
# Returns the bytes that have crossed the link in both directions.
crossed() { awk '/near:/ { print $2 + $10 }' /proc/net/dev; }
records() { awk -v count="$1" 'BEGIN { while (count--) printf "%01000d\n", count }'; }

# Runs a transfer, and prints its row.
measure() {
  local name=$1 bytes=$(crossed) began=$(date +%s%N) before=$(term)
  shift
  "$@" > /dev/null
  local micros=$((($(date +%s%N) - began) / 1000)) payload=$((count * 1000))
  printf '%6s %10s %-9s %8s%% %8s%% %9s\n' "$mbits" "$partitions" "$name" $((payload * 800 / mbits / micros)) \
    $((($(crossed) - bytes) * 100 / payload)) $(($(term) - before))
}
produce_far() { records "$count" | as 1 "${far[@]}" "$binary" produce "$topic"; }
consume_far() { [ "$(as 1 "${far[@]}" "$binary" consume "$topic" | wc -l)" = "$count" ]; }
catch_up() {
  start 3 "${far[@]}"
  retry in_sync "$topic" "$partitions"
}

mkdir node{1,2,3}
token=$(as 1 "$binary" init --cluster links --address 10.9.0.1:9093 | grep -o 'rivven1-[^ ]*')
start 1
retry as 1 "$binary" status --ready
as 2 "$binary" join 10.9.0.1:9093 --address 10.9.0.2:9193 --token "$token" > /dev/null
start 2
as 3 "${far[@]}" "$binary" join 10.9.0.1:9093 --address 10.9.0.3:9093 --token "$token" > /dev/null
start 3 "${far[@]}"
retry as 3 "${far[@]}" "$binary" status --ready

printf '%6s %10s %-9s %9s %9s %9s\n' Mbit/s partitions transfer 'link used' sent elections
for mbits in ${*:-2 20}; do
  limit "$mbits"
  for partitions in ${PARTITIONS:-1 64}; do
    topic="t-$mbits-$partitions" count=$((mbits * 2500))
    retry has_active 3
    as 1 "$binary" topic create "$topic" --partitions "$partitions" > /dev/null
    kill "$started"
    wait "$started" || true
    measure produce produce_far
    measure consume consume_far
    measure catch-up catch_up
    as 1 "$binary" topic delete "$topic" > /dev/null
  done
done
