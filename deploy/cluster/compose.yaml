# The three nodes of `make cluster`, for clients on this machine:
#   docker compose -f deploy/cluster/compose.yaml up
# They share one network, so that the loopback addresses that they advertise work both among them and
# from outside. For real redundancy, run one node per machine: see docs/operate/three-nodes.md.
name: peregrine-cluster
x-node: &node
  build:
    context: ../..
    dockerfile: deploy/Dockerfile
  # The store is in this user's home directory, /var/lib/peregrine.
  user: "10001:10001"
  network_mode: service:network
  healthcheck:
    test: [CMD-SHELL, "wget -q -O /dev/null http://$$PEREGRINE_HTTP/readyz"]
    interval: 10s
    start_period: 5m
  ulimits:
    nofile: 262144
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  # peregrine.graceMs, and 30 s for the shutdown itself.
  stop_grace_period: 75s
  restart: unless-stopped
services:
  # Owns the network, so that any node can be stopped.
  network:
    image: alpine:3
    command: [sleep, infinity]
    init: true
    restart: unless-stopped
    ports:
      - 127.0.0.1:9876:9876
      - 127.0.0.1:9878:9878
      - 127.0.0.1:10909:10909
      - 127.0.0.1:10911:10911
      - 127.0.0.1:8081:8081
      - 127.0.0.1:10920:10920
      - 127.0.0.1:9886:9886
      - 127.0.0.1:9888:9888
      - 127.0.0.1:10929:10929
      - 127.0.0.1:10931:10931
      - 127.0.0.1:8082:8082
      - 127.0.0.1:10940:10940
      - 127.0.0.1:9896:9896
      - 127.0.0.1:9898:9898
      - 127.0.0.1:10949:10949
      - 127.0.0.1:10951:10951
      - 127.0.0.1:8083:8083
      - 127.0.0.1:10960:10960
  n0:
    <<: *node
    command: [serve, -c, /etc/peregrine.conf, --bind, 0.0.0.0]
    environment:
      PEREGRINE_HTTP: 0.0.0.0:10920
    volumes: ["n0:/var/lib/peregrine", "./n0.conf:/etc/peregrine.conf:ro"]
  n1:
    <<: *node
    command: [serve, -c, /etc/peregrine.conf, --bind, 0.0.0.0]
    environment:
      PEREGRINE_HTTP: 0.0.0.0:10940
    volumes: ["n1:/var/lib/peregrine", "./n1.conf:/etc/peregrine.conf:ro"]
  n2:
    <<: *node
    command: [serve, -c, /etc/peregrine.conf, --bind, 0.0.0.0]
    environment:
      PEREGRINE_HTTP: 0.0.0.0:10960
    volumes: ["n2:/var/lib/peregrine", "./n2.conf:/etc/peregrine.conf:ro"]
volumes:
  n0:
  n1:
  n2:
