"""The application of the suite "faults" for both Python clients, at their default settings: the wrapper of the C++ client, and the
gRPC SDK. Both packages are called rocketmq, so the virtual environment decides which client runs.

interop/faults/doc.go describes the input and the output."""

import itertools
import json
import os
import sys
import threading
import time
import uuid

import rocketmq

ADDRESS = sys.argv[1]
USER = os.environ.get("CLIENT_USER", "")
consumers = []  # the wrapper shuts a consumer down when the last reference to it is gone


def emit(name, kind, **fields):
    line = json.dumps({"s": name, "e": kind, "at": int(time.time() * 1000), **fields}) + "\n"
    os.write(sys.stdout.fileno(), line.encode())


class Cpp:
    def __init__(self):
        import rocketmq.client
        self.library = rocketmq.client

    def start_producer(self, topic):
        producer = self.library.Producer("producer")
        producer.set_namesrv_addr(ADDRESS)
        producer.start()
        return producer

    def send(self, producer, topic, body, n):
        message = self.library.Message(topic)
        message.set_body(body)
        result = producer.send_sync(message)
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
        credentials = rocketmq.Credentials(USER, os.environ.get("CLIENT_PASSWORD", ""))
        self.configuration = rocketmq.ClientConfiguration(ADDRESS, credentials)

    def start_producer(self, topic):
        class Checker(rocketmq.TransactionChecker):
            def check(self, message):
                return rocketmq.TransactionResolution.COMMIT

        producer = rocketmq.Producer(self.configuration, (topic,), Checker(), tls_enable=bool(USER))
        producer.startup()
        return producer

    def send(self, producer, topic, body, n):
        message = rocketmq.Message()
        message.topic = topic
        message.body = body.encode()
        if topic.startswith("FIFO"):
            message.message_group = f"g{n % 8}"
        elif topic.startswith("DELAY"):
            message.delivery_timestamp = int(time.time()) + 1
        transaction = producer.begin_transaction() if topic.startswith("TRANSACTION") else None
        producer.send(message, transaction)
        if transaction:
            transaction.commit()

    def start_simple_consumer(self, group, topic):
        consumer = rocketmq.SimpleConsumer(self.configuration, group, {topic: rocketmq.FilterExpression("*")}, tls_enable=bool(USER))
        consumer.startup()
        return consumer

    def start_consumer(self, group, topic):
        class Listener(rocketmq.MessageListener):
            def consume(self, message):
                emit(group, "got", id=message.body.decode())
                return rocketmq.ConsumeResult.SUCCESS

        consumer = rocketmq.PushConsumer(self.configuration, group, Listener(), {topic: rocketmq.FilterExpression("*")},
                                         tls_enable=bool(USER))
        consumer.startup()
        consumers.append(consumer)


def start_until_it_works(name, start, *arguments):
    while True:
        try:
            started = start(*arguments)
            emit(name, "started")
            return started
        except Exception as error:
            emit(name, "retry", error=str(error))
            time.sleep(3)


def produce(name, topic):
    producer = start_until_it_works(name, client.start_producer, topic)
    for n in itertools.count():
        body = f"{os.getpid()}/{n}"
        try:
            client.send(producer, topic, body, n)
            emit(name, "sent", id=body)
        except Exception as error:
            emit(name, "retry", error=str(error))
        time.sleep(0.5)


def receive(group, topic):
    consumer = start_until_it_works(group, client.start_simple_consumer, group, topic)
    while True:
        try:
            for message in consumer.receive(32, 15):
                emit(group, "got", id=message.body.decode())
                consumer.ack(message)
        except Exception as error:
            emit(group, "retry", error=str(error))
            time.sleep(0.5)


def consume(group, topic):
    start_until_it_works(group, client.start_consumer, group, topic)


client = Grpc() if hasattr(rocketmq, "SimpleConsumer") else Cpp()
threading.Thread(target=produce, args=("producer", "sends")).start()
for line in sys.stdin:
    name, topic = line.split()
    start = {"producer": produce, "simple": receive}.get(name.split("_")[-1], consume)
    threading.Thread(target=start, args=(name, topic)).start()
