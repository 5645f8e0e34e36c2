"""The scenarios "simple", "steady" and "members" with the RocketMQ 5 SDK for Python. See interop/README.md."""

import functools
import hashlib
import json
import os
import sys
import time

from rocketmq import (ClientConfiguration, ConsumeResult, Credentials, FilterExpression, Message, MessageListener, Producer, PushConsumer,
                      SimpleConsumer)

options = dict(argument.split("=", 1) for argument in sys.argv[1:] if "=" in argument)
scenario = "steady" if "steady" in sys.argv else "simple"


def emit(kind, **fields):
    print(json.dumps({"s": scenario, "e": kind, **fields}), flush=True)


def describe(body, tag, keys, properties):
    return {"sha": hashlib.sha256(body).hexdigest(), "tags": tag, "keys": " ".join(keys), "props": properties}


def receive(consumer, count):
    while count > 0:
        try:
            messages = consumer.receive(16, 600) or []
        except Exception as error:  # the broker is restarting
            emit("retry", error=str(error))
            continue
        for m in messages:
            consumer.ack(m)
            emit("got", id=m.message_id, again=m.delivery_attempt - 1, **describe(m.body, m.tag, m.keys, m.properties))
            count -= 1


def steady(producer):
    """Sends until the harness ends the process."""
    while True:
        message = Message()
        message.topic, message.body = scenario, b"python"
        try:
            producer.send(message)
            emit("sent", at=int(time.time() * 1000))
        except Exception as error:
            emit("retry", error=str(error))
        time.sleep(0.05)


def run_members(configuration):
    """Runs push consumers and a producer. interop/clients/members_full_test.go describes the input and output."""
    def say(*words):
        os.write(sys.stdout.fileno(), (" ".join(words) + "\n").encode())

    @functools.cache
    def start_producer():
        producer = Producer(configuration)
        producer.startup()
        return producer

    def send(topic, body, due_seconds):
        message = Message()
        message.topic, message.body = topic, body.encode()
        if due_seconds:
            message.delivery_timestamp = due_seconds
        start_producer().send(message)

    def start_consumer(member, group, topic, tags):
        class Listener(MessageListener):
            def consume(self, message):
                say("got", group, member, topic, message.body.decode())
                return ConsumeResult.SUCCESS

        consumer = PushConsumer(configuration, group, Listener(), {topic: FilterExpression(tags)})
        consumer.startup()
        return consumer

    running = {}
    for line in sys.stdin:
        words = line.split()
        try:
            if words[0] == "stop":
                running.pop(words[1]).shutdown()
            elif words[0] == "send":
                send(words[2], words[3], int(words[4]))
            else:
                running[words[1]] = start_consumer(*words[1:5])
            say("ok", line.strip())
        except Exception as error:
            say("failed", type(error).__name__, str(error))


tls = "ca" in options
if tls:
    os.environ["GRPC_DEFAULT_SSL_ROOTS_FILE_PATH"] = options["ca"]
configuration = ClientConfiguration(options["endpoint"], Credentials(options.get("user", ""), options.get("password", "")))
if "members" in sys.argv:
    run_members(configuration)
    os._exit(0)  # the consumers' threads would keep the process alive
producer = Producer(configuration, (scenario,), tls_enable=tls)
producer.startup()
if scenario == "steady":
    steady(producer)
consumer = SimpleConsumer(configuration, "simple", {"simple": FilterExpression("*")}, tls_enable=tls)
consumer.startup()
for i in range(10):
    message = Message()
    message.topic, message.body, message.tag, message.keys = "simple", f"grün {i}".encode(), "A", f"k{i}"
    message.add_property("n", str(i))
    emit("sent", id=producer.send(message).message_id, **describe(message.body, "A", [f"k{i}"], {"n": str(i)}))
producer.shutdown()
receive(consumer, 10 + int(options["before"]))
emit("ready")
receive(consumer, 1)
consumer.shutdown()
emit("done")
