# An option of the JVM moves the store.
services:
  namesrv:
    image: apache/rocketmq:5.3.2
    command: sh mqnamesrv
    ports: ["9876:9876"]
  broker:
    image: apache/rocketmq:5.3.2
    command: mqbroker -n namesrv:9876 autoCreateTopicEnable=true
    environment:
      JAVA_OPTS: " -Duser.home=/opt/logs"
      JAVA_OPT_EXT: -server -Xms128m -Xmx128m
    volumes: ["store:/opt/logs"]
volumes:
  store:
