# All three servers in one container, as root, and with the name server last.
services:
  all:
    image: apache/rocketmq:5.3.2
    user: root
    entrypoint: [bash, -c, "./mqbroker & ./mqproxy & sleep 1; ./mqnamesrv & wait -n"]
    environment: ["NAMESRV_ADDR=localhost:9876"]
    ports: ["9876:9876", "8081:8081"]
    volumes: ["store:/root/store"]
volumes:
  store:
