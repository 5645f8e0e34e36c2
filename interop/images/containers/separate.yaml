# The mounted file names the store, and its path has the version of the image.
services:
  namesrv:
    image: apache/rocketmq:5.3.2
    command: sh mqnamesrv
    ports: ["9876:9876"]
  broker:
    image: apache/rocketmq:5.3.2
    command: sh mqbroker -n namesrv:9876 -c ../conf/broker.conf
    ports: ["10911:10911"]
    volumes: ["store:/opt/logs", "./broker.conf:/home/rocketmq/rocketmq-5.3.2/conf/broker.conf:ro"]
volumes:
  store:
