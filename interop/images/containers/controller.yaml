# The entry point chooses each role.
services:
  namesrv:
    image: apache/rocketmq:5.3.2
    environment: [NODE_ROLE=nameserver]
    ports: ["9876:9876"]
  controller:
    image: apache/rocketmq:5.3.2
    command: >-
      controller controllerDLegerGroup=g controllerDLegerPeers=n0-controller:9878 controllerDLegerSelfId=n0
      controllerStorePath=/home/rocketmq/store
    volumes: ["state:/home/rocketmq/store"]
  broker:
    image: apache/rocketmq:5.3.2
    command: broker -c ../conf/broker.conf enableControllerMode=true controllerAddr=controller:9878
    environment: ["NAMESRV_ADDR=namesrv:9876"]
    volumes: ["store:/home/rocketmq/store"]
volumes:
  store:
  state:
