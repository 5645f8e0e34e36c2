# A job waits for the broker, and creates a topic and a group.
services:
  namesrv:
    image: apache/rocketmq:5.3.2
    command: sh mqnamesrv
    ports: ["9876:9876"]
  broker:
    image: apache/rocketmq:5.3.2
    command: /home/rocketmq/rocketmq-5.3.2/bin/mqbroker -c /home/rocketmq/rocketmq-5.3.2/conf/broker.conf
    environment: ["NAMESRV_ADDR=namesrv:9876"]
    volumes: ["store:/home/rocketmq/store"]
  init:
    image: apache/rocketmq:5.3.2
    command:
      - bash
      - -ec
      - |
        until sh mqadmin clusterList | grep -q broker-a; do sleep 1; done
        sh mqadmin updateTopic -c DefaultCluster -t Orders -a +message.type=NORMAL
        mqadmin clusterList | grep broker-a | tr -s ' ' | cut -d' ' -f4 | xargs mqadmin updateSubGroup -g billing -b
        until ./mqadmin topicRoute -t Orders | grep '"brokerName":"broker-a"'; do sleep 1; done
        echo initialized
    environment: ["NAMESRV_ADDR=namesrv:9876"]
volumes:
  store:
