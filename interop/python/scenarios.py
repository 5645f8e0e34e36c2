"""Runs scenarios with the unmodified Python client, which wraps librocketmq, and prints events as JSON
lines for the Go harness.

Usage: python scenarios.py namesrv=HOST:PORT run=ID [batch=whole] SCENARIO...
       python scenarios.py members=HOST:PORT

Pass batch=whole if the broker stores a batch as one message."""

import functools
import hashlib
import json
import os
import sys
import threading
import time
import traceback

from rocketmq.client import Message, Producer, PullConsumer, PushConsumer
from rocketmq.exceptions import ProducerException
from rocketmq.ffi import dll

WAIT_S = 75  # covers one heartbeat (30 s) plus one rebalance of this client
QUIET_S = 1.5  # how long to watch for unexpected messages
USER_PROPERTIES = ["名字", "emoji", "json", "Ключ с пробелом"]

printing = threading.Lock()
sending = threading.Lock()


def text(size):
    """A body that compresses well."""
    return ("a peregrine stoops at prey\n" * (size // 27 + 1))[:size]


def one_at_a_time(send):
    def locked(*arguments):
        with sending:
            return send(*arguments)
    return locked


class SerialProducer(Producer):
    """A producer that never sends while another producer of this process does.

    The native library builds all message ids of a process in one buffer, without a lock
    (StringIdMaker::get_unique_id). If two scenarios sent at once, two messages could get the same
    id, and the checker would take one message for the other."""

    send_sync = one_at_a_time(Producer.send_sync)
    send_async = one_at_a_time(Producer.send_async)
    send_oneway = one_at_a_time(Producer.send_oneway)
    send_batch = one_at_a_time(Producer.send_batch)
    send_orderly = one_at_a_time(Producer.send_orderly)
    send_oneway_orderly = one_at_a_time(Producer.send_oneway_orderly)


class Session:
    def __init__(self, scenario, options):
        self.scenario, self.options = scenario, options
        self.arrived, self.changed = set(), threading.Condition()
        # Keeps objects alive while the native library still uses them.
        self.kept = []

    def event(self, what, **fields):
        line = json.dumps({"s": self.scenario, "e": what, **fields}, ensure_ascii=False)
        with printing:
            sys.stdout.write(line + "\n")
            sys.stdout.flush()

    def topic(self):
        return "%s-t-%s" % (self.scenario, self.options["run"])

    def group(self, suffix):
        return "G-%s-%s-%s" % (self.scenario, suffix, self.options["run"])

    def instance(self, name):
        return "%s-%s-%s" % (name, self.scenario, self.options["run"])

    def producer(self):
        p = SerialProducer(self.group("p"), timeout=20000, max_message_size=4 << 20)
        p.set_namesrv_addr(self.options["namesrv"])
        # Concurrent route lookups fail in producers that share an instance. The wrapper has no
        # setter for the instance name.
        dll.SetProducerInstanceName(p._handle, self.instance("p").encode())
        p.start()
        self.kept.append(p)
        return p

    def consumer(self, name, group, expression="*", orderly=False):
        c = PushConsumer(group, orderly=orderly)
        c.set_namesrv_addr(self.options["namesrv"])
        c.set_instance_name(self.instance(name))
        c.subscribe(self.topic(), lambda m: self.got(name, m), expression)
        c.start()
        self.kept.append(c)
        return c

    def message(self, tag, number, body=None, delay=0):
        """Returns a message derived from the number, and its event fields."""
        body = body or "body %d 消息 \U0001F426" % number
        keys = "key-%d 键-é-%d" % (number, number)
        props = dict(zip(USER_PROPERTIES, ["值 é ñ %d" % number, "\U0001F426 peregrine", '{"a":"b\\c"}\t\n/\x7f', " leading, trailing "]))
        m = Message(self.topic())
        m.set_keys(keys)
        if tag:
            m.set_tags(tag)
        for key, value in props.items():
            m.set_property(key, value)
        if delay:
            m.set_delay_time_level(delay)
        m.set_body(body)
        self.kept.append(m)
        return m, self.event_fields(body.encode(), tag, keys, props)

    def event_fields(self, body, tag, keys, props):
        # The client returns no id for one-way and batch messages, so use the first key.
        return {"topic": self.topic(), "id": keys.split(" ")[0], "n": len(body), "sha": hashlib.sha256(body).hexdigest(), "tags": tag, "keys": keys,
                "props": props}

    def sent(self, how, event_fields, result):
        self.event("sent", how=how, **event_fields, mid=result.msg_id, o=result.offset, status="SEND_OK" if result.status == 0 else result.status.name)

    def send(self, producer, tag, number, **rest):
        message, event_fields = self.message(tag, number, **rest)
        self.sent("sync", event_fields, self.routed(lambda: producer.send_sync(message)))

    def routed(self, send):
        """Retries, because producers that start concurrently may find no route at first."""
        deadline = time.time() + WAIT_S
        while True:
            try:
                return send()
            except ProducerException as e:
                if "No route info" not in str(e) or time.time() > deadline:
                    raise
                self.event("retry", error=str(e))
                time.sleep(0.1)

    def got(self, by, m):
        props = {key: m.get_property(key).decode() for key in USER_PROPERTIES if m.get_property(key)}
        self.event("got", by=by, **{**self.event_fields(m.body, m.tags.decode(), m.keys.decode(), props), "topic": m.topic}, mid=m.id, q=m.queue_id,
                   o=m.queue_offset, size=m.store_size, again=m.reconsume_times, bt=m.born_timestamp, st=m.store_timestamp, at=int(time.time() * 1000))
        with self.changed:
            self.arrived.add((by, m.queue_id, m.queue_offset))
            self.changed.notify_all()

    def await_arrivals(self, count):
        """Waits for distinct (consumer, message) pairs and reports a timeout as an event."""
        with self.changed:
            if not self.changed.wait_for(lambda: len(self.arrived) >= count, WAIT_S):
                self.event("missing", expected=count, arrived=len(self.arrived))


def send(s):
    p = s.producer()
    for i in range(8):
        s.send(p, "sync", i)
    answers = []
    for i in range(8, 16):
        message, event_fields = s.message("async", i)
        responded, refused = threading.Event(), []

        def on_success(result, event_fields=event_fields, responded=responded):
            s.sent("async", event_fields, result)
            responded.set()

        def on_exception(error, refused=refused, responded=responded):
            refused.append(error)
            responded.set()

        p.send_async(message, on_success, on_exception)
        answers.append((responded, refused))
    for responded, refused in answers:
        if not responded.wait(WAIT_S) or refused:
            raise Exception("no response to an asynchronous send: %r" % refused)
    for i in range(16, 24):
        message, event_fields = s.message("oneway", i)
        p.send_oneway(message)
        s.event("sent", how="oneway", **event_fields)
    batch = [s.message("batch", i) for i in range(24, 32)]
    result = p.send_batch([message for message, _ in batch])
    for _, event_fields in batch:
        s.event("sent", how="batch", **event_fields, status="SEND_OK" if result.status == 0 else result.status.name)
    # The client does not expose the ids of a batch.
    s.event("batch", size=len(batch), ids=-1, offsetIds=-1, o=result.offset)
    s.consumer("A", s.group("g"))
    s.await_arrivals(25 if s.options.get("batch") == "whole" else 32)
    time.sleep(QUIET_S)


def compressed(s):
    p = s.producer()
    for i, size in enumerate([100, 4096, 1 << 20]):
        s.send(p, "z", i, body=text(size))
    s.consumer("A", s.group("g"))
    s.await_arrivals(3)
    time.sleep(QUIET_S)


def push_one(s):
    p = s.producer()
    for i in range(50):
        s.send(p, "t", i)
    s.consumer("A", s.group("g"))
    s.await_arrivals(50)
    for i in range(50, 80):
        s.send(p, "t", i)
    s.await_arrivals(80)
    time.sleep(QUIET_S)


def tags(s):
    """The broker filters by hash and the client by text; "Aa" and "BB" collide."""
    p, number = s.producer(), 0
    for tag in ["A", "B", "C", "", "Aa", "BB", "标签"] * 6:
        s.send(p, tag, number)
        number += 1
    s.event("subscribed", by="ab", wanted=["A", "B"])
    s.event("subscribed", by="twin", wanted=["Aa", "标签"])
    s.consumer("ab", s.group("ab"), "A || B")
    s.consumer("twin", s.group("twin"), "Aa || 标签")
    s.await_arrivals(12 + 12)
    for tag in ["C", "", "A", "BB", "标签"]:
        s.send(p, tag, number)
        number += 1
    s.await_arrivals(12 + 12 + 2)
    time.sleep(QUIET_S)


def consumer_restart(s):
    p = s.producer()
    for i in range(30):
        s.send(p, "first", i)
    first = s.consumer("A", s.group("g"))
    s.await_arrivals(30)
    time.sleep(QUIET_S)
    first.shutdown()
    s.event("phase", name="restarted")
    for i in range(30, 50):
        s.send(p, "second", i)
    s.consumer("B", s.group("g"))
    s.await_arrivals(50)
    time.sleep(QUIET_S)


def pull_all(s):
    """The client pulls whole topics from its last offsets, which all consumers share."""
    p = s.producer()
    c = PullConsumer(s.group("g"))
    c.set_namesrv_addr(s.options["namesrv"])
    c.start()
    s.kept.append(c)
    for i, (phase, expression) in enumerate([("first", "*"), ("second", "*"), ("even", "even")]):
        for number in range(40 * i, 40 * i + 40):
            s.send(p, phase if number % 2 == 0 else "odd", number)
        for m in c.pull(s.topic(), expression):
            s.got(phase, m)


def delay(s):
    """Mixes undelayed messages with levels 1 to 3 (1, 5 and 10 s). The tag records the level."""
    p = s.producer()
    s.consumer("A", s.group("g"))
    for i in range(40):
        s.send(p, "level%d" % (i % 4), i, delay=i % 4)
    s.await_arrivals(40)
    time.sleep(QUIET_S)


def ordered(s):
    """Sends five sequences, each to one queue. Every fourth message is one-way."""
    p = s.producer()
    for i in range(60):
        message, event_fields = s.message("chain%d" % (i % 5), i)
        if i % 4 == 3:
            p.send_oneway_orderly(message, i % 5)
            s.event("sent", how="oneway", **event_fields)
        else:
            s.sent("ordered", event_fields, s.routed(lambda: p.send_orderly(message, i % 5)))
    s.consumer("A", s.group("g"), orderly=True)
    s.await_arrivals(60)
    time.sleep(QUIET_S)


SCENARIOS = {"send": send, "compressed": compressed, "push-one": push_one, "tags": tags, "consumer-restart": consumer_restart, "pull-all": pull_all,
             "delay": delay, "ordered": ordered}


def run(session):
    start = time.time()
    try:
        SCENARIOS[session.scenario](session)
        session.event("done", ms=int((time.time() - start) * 1000))
    except Exception:
        session.event("failed", error=traceback.format_exc())


def run_members(name_server):
    """Runs push consumers and a producer. interop/clients/members_full_test.go describes the input and output."""
    def say(*words):
        os.write(sys.stdout.fileno(), (" ".join(words) + "\n").encode())

    @functools.cache
    def start_producer():
        producer = Producer("producer")
        producer.set_namesrv_addr(name_server)
        producer.start()
        return producer

    def send(topic, body, due_seconds):
        message = Message(topic)
        message.set_body(body)
        if due_seconds:
            message.set_property("__STARTDELIVERTIME", str(due_seconds * 1000))
        result = start_producer().send_sync(message)
        if result.status != 0:
            raise RuntimeError(result)

    def start_consumer(member, group, topic, tags):
        consumer = PushConsumer(group)
        consumer.set_namesrv_addr(name_server)
        consumer.set_instance_name(member)
        consumer.subscribe(topic, lambda m: say("got", group, member, topic, m.body.decode()), tags)
        consumer.start()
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
            say("failed", repr(error))


def main():
    options = dict(argument.split("=", 1) for argument in sys.argv[1:] if "=" in argument)
    if "members" in options:
        run_members(options["members"])
    sessions = [Session(name, options) for name in sys.argv[1:] if "=" not in name]
    threads = [threading.Thread(target=run, args=[session]) for session in sessions]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    # Skip the clients' shutdown, which takes seconds each. One scenario covers it.
    os._exit(0)


main()
