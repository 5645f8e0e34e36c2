#!/usr/bin/env bash
# Generates default.pgo, the profile that `make build` optimizes for, by running typical workloads
# for a few seconds each. Run `make pgo` on an idle machine after changing the hot path. It needs
# a JDK and Maven, for the applications.
set -euo pipefail
peregrine=$1
dir=$(mktemp -d)
"$peregrine" serve --store "$dir/store" --http 127.0.0.1:10928 bindAddress=127.0.0.1 brokerIP1=127.0.0.1 listenPort=10918 \
  peregrine.namesrvListen=127.0.0.1:9878 peregrine.grpcListen=8088 >"$dir/log" 2>&1 &
broker=$!
trap 'kill $broker 2>/dev/null || true; wait $broker || true; rm -rf "$dir"' EXIT
until curl -sf -o /dev/null http://127.0.0.1:10928/readyz; do sleep 0.1; done

# On a noisy machine, generator lag invalidates a run's latencies. Its CPU profile is still good.
only_generator_lag() { # only_generator_lag REPORT
  [ "$(grep -c 'FAILED:' "$1")" = 1 ] && grep -q 'FAILED: generator lag' "$1"
}

# With --keep, the pulls find their backlog at once, and no profile has a deletion in it.
load() { # load NAME bench-arguments
  "$peregrine" bench "${@:2}" --keep --addr 127.0.0.1:10918 --warmup 1s --duration 7s >"$dir/$1.txt" &
  local generator=$!
  sleep 2
  curl -sf -o "$dir/$1.pprof" "http://127.0.0.1:10928/debug/pprof/profile?seconds=5"
  wait $generator || only_generator_lag "$dir/$1.txt" || { cat "$dir/$1.txt" "$dir/log"; exit 1; }
  grep -h 'rate:' "$dir/$1.txt" | sed "s/^/$1 /" || true
}
load binary send --encoding binary
load json send --encoding json
load keys send --encoding json --connections 8 --inflight 64 --keys --properties 5
load batch send --encoding binary --batch 32 --inflight 4
load queues send --encoding binary --topic PeregrineBenchWide --queues 1024
"$peregrine" topic create Idempotent -n 127.0.0.1:9878 --attribute idempotence.window=2
load idempotent send --encoding json --topic Idempotent
load pull pull --encoding binary
load e2e e2e --encoding json --rate 20000
load pop pull --protocol pop
load grpc e2e --protocol grpc --rate 0
# The loads above have the default SYNC_FLUSH. ASYNC_FLUSH appends through the mapping, which is other code.
"$peregrine" config set flushDiskType=ASYNC_FLUSH -n 127.0.0.1:9878 --yes
load async send --encoding binary
# Messages that arrive alone and meet a held pull, pop or receive take other paths than pipelines.
# "durable" takes their profiles with SYNC_FLUSH, the default.
go run ./interop/compare durable --binary "$peregrine" --apache=false --only app-pull,app-pop,app-grpc --rounds 1 --app-duration 2s \
  --dir "$dir" --profile "$dir"
# Strip the binary's local path. Padding the name to the same length keeps the protobuf valid.
path=$(realpath "$peregrine")
go tool pprof -proto "$dir"/*.pprof "$dir"/app-*/cpu.pprof 2>/dev/null | gunzip | LC_ALL=C sed "s#$path#$(printf "%-${#path}s" peregrine)#g" | gzip -n >default.pgo
ls -l default.pgo
