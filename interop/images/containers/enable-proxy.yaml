# Broker and proxy in one process. The volume is in the home of root, who is not the user.
services:
  namesrv:
    image: apache/rocketmq:5.3.2
    command: sh mqnamesrv
    ports: ["9876:9876"]
  broker:
    image: apache/rocketmq:5.3.2
    command: sh mqbroker --enable-proxy
    ports: ["8080:8080", "8081:8081"]
    environment: ["NAMESRV_ADDR=namesrv:9876"]
    volumes: ["store:/root/store"]
volumes:
  store:
