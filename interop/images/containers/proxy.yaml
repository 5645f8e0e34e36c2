# A separate proxy behind other ports. The broker has no file, so its name changes with the container.
services:
  namesrv:
    image: apache/rocketmq:5.3.2
    command: sh mqnamesrv
    ports: ["9876:9876"]
  broker:
    image: apache/rocketmq:5.3.2
    command: sh mqbroker
    environment: ["NAMESRV_ADDR=namesrv:9876"]
    volumes: ["store:/home/rocketmq/store"]
  proxy:
    image: apache/rocketmq:5.3.2
    command: sh mqproxy
    ports: ["18080:8080", "18081:8081"]
    environment: ["NAMESRV_ADDR=namesrv:9876"]
volumes:
  store:
