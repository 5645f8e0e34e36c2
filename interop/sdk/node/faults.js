// The application of the suite "faults" for the gRPC SDK for Node, at its default settings.
// interop/faults/doc.go describes its input and output.
'use strict';

const readline = require('node:readline');
const { setTimeout: sleep } = require('node:timers/promises');
const { ConsumeResult, Producer, PushConsumer } = require('rocketmq-client-nodejs');

const settings = { endpoints: process.argv[2], namespace: '' };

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

async function produce() {
  const producer = await startUntilItWorks('producer', () => new Producer({ ...settings, topic: 'sends' }));
  for (;; await sleep(500)) {
    await producer.send({ topic: 'sends', body: Buffer.from('node') })
      .then(() => emit('producer', 'sent'), error => emit('producer', 'retry', { error: String(error) }));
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

produce();
readline.createInterface({ input: process.stdin }).on('line', line => startConsumer(...line.split(' ')));
