"""The scenarios "simple" and "steady" with the RocketMQ 5 SDK for Python. See interop/README.md."""

import hashlib
import json
import os
import sys
import time

from rocketmq import ClientConfiguration, Credentials, FilterExpression, Message, Producer, SimpleConsumer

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


tls = "ca" in options
if tls:
    os.environ["GRPC_DEFAULT_SSL_ROOTS_FILE_PATH"] = options["ca"]
configuration = ClientConfiguration(options["endpoint"], Credentials(options.get("user", ""), options.get("password", "")))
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
