// The application of the suite "faults" for the gRPC SDK for Node, at its default settings.
// interop/faults/doc.go describes its input and output.
'use strict';

const readline = require('node:readline');
const { setTimeout: sleep } = require('node:timers/promises');
const { ConsumeResult, Producer, PushConsumer, SimpleConsumer } = require('rocketmq-client-nodejs');

const settings = { endpoints: process.argv[2], namespace: '' };
const { CLIENT_USER, CLIENT_PASSWORD } = process.env;
if (CLIENT_USER) {
  settings.sslEnabled = true;
  settings.sessionCredentials = { accessKey: CLIENT_USER, accessSecret: CLIENT_PASSWORD };
}
const COMMIT = 1; // TransactionResolution

function emit(s, e, fields) {
  console.log(JSON.stringify({ s, e, at: Date.now(), ...fields }));
}

async function startUntilItWorks(name, create) {
  for (;; await sleep(3000)) {
    const client = create();
    try {
      await client.startup();
      emit(name, 'started');
      return client;
    } catch (error) {
      emit(name, 'retry', { error: String(error) });
    }
  }
}

async function send(producer, topic, id, n) {
  const message = { topic, body: Buffer.from(id) };
  if (topic.startsWith('FIFO')) {
    message.messageGroup = `g${n % 8}`;
  } else if (topic.startsWith('DELAY')) {
    message.delay = 1000;
  }
  const transaction = topic.startsWith('TRANSACTION') ? producer.beginTransaction() : undefined;
  await producer.send(message, transaction);
  await transaction?.commit();
}

async function produce(name, topic) {
  const producer = await startUntilItWorks(name, () => new Producer({ ...settings, topic, checker: { check: async () => COMMIT } }));
  for (let n = 0; ; n++) {
    const id = `${process.pid}/${n}`;
    await send(producer, topic, id, n).then(() => emit(name, 'sent', { id }), error => emit(name, 'retry', { error: String(error) }));
    await sleep(500);
  }
}

async function receive(group, topic) {
  const subscriptions = new Map([[topic, '*']]);
  const consumer = await startUntilItWorks(group,
    () => new SimpleConsumer({ ...settings, consumerGroup: group, subscriptions, awaitDuration: 20000 }));
  for (;;) {
    try {
      for (const m of await consumer.receive(32, 15000)) {
        emit(group, 'got', { id: m.body.toString() });
        await consumer.ack(m);
      }
    } catch (error) {
      emit(group, 'retry', { error: String(error) });
      await sleep(500);
    }
  }
}

function startConsumer(group, topic) {
  const messageListener = {
    async consume(m) {
      emit(group, 'got', { id: m.body.toString() });
      return ConsumeResult.SUCCESS;
    },
  };
  const subscriptions = new Map([[topic, '*']]);
  startUntilItWorks(group, () => new PushConsumer({ ...settings, consumerGroup: group, subscriptions, messageListener }));
}

produce('producer', 'sends');
readline.createInterface({ input: process.stdin }).on('line', line => {
  const [ name, topic ] = line.split(' ');
  const start = { producer: produce, simple: receive }[name.split('_').pop()] ?? startConsumer;
  start(name, topic);
});
