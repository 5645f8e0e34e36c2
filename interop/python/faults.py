"""The application of the suite "faults" for both Python clients, at their default settings: the wrapper of the C++ client, and the
gRPC SDK. Both packages are called rocketmq, so the virtual environment decides which client runs.

interop/faults/doc.go describes the input and the output."""

import json
import os
import sys
import threading
import time
import uuid

import rocketmq

ADDRESS = sys.argv[1]
consumers = []  # the wrapper shuts a consumer down when the last reference to it is gone


def emit(name, kind, **fields):
    line = json.dumps({"s": name, "e": kind, "at": int(time.time() * 1000), **fields}) + "\n"
    os.write(sys.stdout.fileno(), line.encode())


class Cpp:
    def __init__(self):
        import rocketmq.client
        self.library = rocketmq.client

    def start_producer(self):
        self.producer = self.library.Producer("producer")
        self.producer.set_namesrv_addr(ADDRESS)
        self.producer.start()

    def send(self):
        message = self.library.Message("sends")
        message.set_body("cpp")
        result = self.producer.send_sync(message)
        if result.status != 0:
            raise RuntimeError(result)

    def start_consumer(self, group, topic):
        consumer = self.library.PushConsumer(group, orderly=topic == "ordered")
        consumers.append(consumer)
        consumer.set_namesrv_addr(ADDRESS)
        # With an instance name of its own, the consumer shares nothing with the others in this process.
        consumer.set_instance_name(uuid.uuid4().hex)
        consumer.subscribe(topic, lambda m: emit(group, "got", id=m.body.decode()))
        consumer.start()


class Grpc:
    def __init__(self):
        self.configuration = rocketmq.ClientConfiguration(ADDRESS, rocketmq.Credentials())

    def start_producer(self):
        self.producer = rocketmq.Producer(self.configuration, ("sends",))
        self.producer.startup()

    def send(self):
        message = rocketmq.Message()
        message.topic = "sends"
        message.body = b"python"
        self.producer.send(message)

    def start_consumer(self, group, topic):
        class Listener(rocketmq.MessageListener):
            def consume(self, message):
                emit(group, "got", id=message.body.decode())
                return rocketmq.ConsumeResult.SUCCESS

        consumer = rocketmq.PushConsumer(self.configuration, group, Listener(), {topic: rocketmq.FilterExpression("*")})
        consumer.startup()
        consumers.append(consumer)


def attempt(name, kind, step, *arguments):
    try:
        step(*arguments)
    except Exception as error:
        emit(name, "retry", error=str(error))
        return False
    emit(name, kind)
    return True


def start_until_it_works(name, start, *arguments):
    while not attempt(name, "started", start, *arguments):
        time.sleep(3)


def produce():
    start_until_it_works("producer", client.start_producer)
    while True:
        attempt("producer", "sent", client.send)
        time.sleep(0.5)


client = Grpc() if hasattr(rocketmq, "SimpleConsumer") else Cpp()
threading.Thread(target=produce).start()
for line in sys.stdin:
    group, topic = line.split()
    threading.Thread(target=start_until_it_works, args=(group, client.start_consumer, group, topic)).start()
